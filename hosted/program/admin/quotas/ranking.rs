//! The accounts that matter most, on a volume that has very many.
//!
//! Containers and large sites can have 100,000 accounts. Each costs four series on a page of
//! metrics, and a lookup of its name in a report. So only some get those: first the ones that are
//! nearest to a limit, and then the largest.

use super::nesting::amount;
use outrider_api::quota::AccountState;
use std::cmp::Reverse;

/// The most accounts that are selected.
pub(crate) const FOREMOST_MAX: usize = 10_000;
const PPM: u128 = 1_000_000;

/// Up to [`FOREMOST_MAX`] of these accounts, in the order of their numbers.
pub(crate) fn foremost<'a>(
    accounts: impl Iterator<Item = &'a AccountState>,
) -> Vec<&'a AccountState> {
    let mut selected = Vec::from_iter(accounts);
    selected.sort_by_cached_key(|state| Reverse((fullness_ppm(state), state.usage.blocks)));
    selected.truncate(FOREMOST_MAX);

    selected.sort_unstable_by_key(|state| state.account.number());
    selected
}

/// The largest share of one of its limits that an account uses. `None` without limits.
fn fullness_ppm(state: &AccountState) -> Option<u128> {
    let share = |used, limit: u64| (u128::from(amount(used)) * PPM).checked_div(limit.into());
    share(state.usage.blocks, state.limits.blocks)
        .max(share(state.usage.inodes, state.limits.inodes))
}

#[cfg(test)]
mod tests {
    use super::{AccountState, FOREMOST_MAX, foremost};
    use outrider_core::format::account::Account;
    use outrider_core::format::quota::{Limits, Usage};

    #[test]
    fn smallest_accounts_without_limits_are_left_out() {
        let with_usage = |id: u32| AccountState {
            account: Account::user(id),
            limits: Limits::default(),
            usage: Usage { inodes: 1, blocks: id.into(), offline_blocks: 0 },
        };
        let mut all = Vec::from_iter((1..).take(FOREMOST_MAX + 2).map(with_usage));
        all[0].limits.inodes = 1;

        let selected = foremost(all.iter());
        assert_eq!(selected.len(), FOREMOST_MAX);
        assert_eq!([selected[0].account.id, selected[1].account.id], [1, 4]);
    }
}
