//! The usage and limits of quota accounts, as metrics.
//!
//! # Invariants
//!
//! * A mount that cannot list the accounts, because no leader answers, does not block a scrape.
//! * The size of a page is bounded: only the [foremost] accounts are on it.

use super::page::Page;
use super::{bytes, float};
use crate::admin::quotas::Quotas;
use crate::admin::quotas::ranking::foremost;
use outrider_api::quota::{AccountState, Listing};
use outrider_core::metrics::definitions as m;
use outrider_hosted::sys::timed_call::RepeatedCall;
use std::path::Path;
use std::time::Duration;

/// Timeout for the listing.
const TIMEOUT: Duration = Duration::from_secs(1);

/// All accounts, if the volume of the mount at `at` has quotas and the mount lists them in time.
pub(super) fn query(at: &Path) -> Option<Listing> {
    static LISTING: RepeatedCall = RepeatedCall::new();
    let quotas = Quotas { at: at.to_owned() };
    LISTING.with_timeout(TIMEOUT, move || quotas.list(0, u64::MAX).ok()).ok()?
}

pub(super) fn show(page: &mut Page, listing: &Listing) {
    page.add(&m::QUOTA_COMPLETE, &[(&[], f64::from(u8::from(listing.is_complete)))]);

    let in_use = || listing.accounts.iter().filter(|state| state.is_in_use());
    let accounts = foremost(in_use());
    let omitted = in_use().count() - accounts.len();
    page.add(&m::QUOTA_ACCOUNTS_OMITTED, &[(&[], float(omitted as u64))]);

    let ids: Vec<String> = accounts.iter().map(|it| it.account.id.to_string()).collect();
    let named = accounts.iter().zip(&ids);
    let labels: Vec<_> =
        named.map(|(it, id)| [("kind", it.account.kind.name()), ("id", id)]).collect();
    let mut gauge = |family, value: fn(&AccountState) -> Option<f64>| {
        let values = accounts.iter().zip(&labels);
        let samples: Vec<_> =
            values.filter_map(|(it, labels)| Some((&labels[..], value(it)?))).collect();
        page.add(family, &samples);
    };
    gauge(&m::QUOTA_USED_BYTES, |it| Some(bytes(it.usage.blocks.max(0).unsigned_abs())));
    gauge(&m::QUOTA_USED_INODES, |it| Some(float(it.usage.inodes.max(0).unsigned_abs())));
    gauge(&m::QUOTA_LIMIT_BYTES, |it| (it.limits.blocks > 0).then(|| bytes(it.limits.blocks)));
    gauge(&m::QUOTA_LIMIT_INODES, |it| (it.limits.inodes > 0).then(|| float(it.limits.inodes)));
}
