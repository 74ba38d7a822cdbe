//! The options that choose the state to bring back.

use crate::catalog::{Catalog, Header};
use crate::clock::shown;
use crate::daemon::now_ms;
use crate::error::{Error, Result};
use crate::history::{self, Horizon};
use crate::names::Serial;
use crate::report::log;
use crate::store::Store;

/// A time that is less far ahead may be the present on another host.
const FUTURE_MS: u64 = 10_000;

/// A state of the volume.
#[derive(Debug, clap::Args)]
#[group(id = "choice")]
pub(crate) struct Choice {
    /// The state at this time, such as '2026-03-01 14:30' or '2h ago' [default: the last]
    #[arg(long, value_name = "TIME", value_parser = super::time::parse)]
    at: Option<u64>,
    /// The state of this catalog.
    #[arg(long, value_name = "NAME", conflicts_with = "at")]
    catalog: Option<Serial>,
    /// Leave out the catalogs that are missing or corrupt, with the changes that only they have.
    #[arg(long, conflicts_with = "at")]
    skip_bad_catalogs: bool,
}

impl Choice {
    pub(super) fn is_given(&self) -> bool {
        self.at.is_some() || self.catalog.is_some()
    }

    /// Call this before the first catalog is read.
    pub(crate) fn prepare(&self, store: &dyn Store) {
        if self.skip_bad_catalogs {
            store.bad_catalogs().skip();
        }
    }

    /// The catalogs that have been left out. Logs what is wrong with each.
    pub(crate) fn skipped(&self, store: &dyn Store) -> Vec<Serial> {
        let met = store.bad_catalogs().met().into_iter().filter(|_| self.skip_bad_catalogs);
        met.inspect(|(_, error)| log(&error.to_string())).map(|(name, _)| name).collect()
    }

    pub(crate) fn head(&self, store: &dyn Store) -> Result<Header> {
        let current = || {
            let none =
                || Error::Refused("the target has no complete catalog; check its name".into());
            history::current(store)?.ok_or_else(none)
        };
        let head = match (self.catalog, self.at) {
            (Some(name), _) => Catalog::read(store, name)?.header,
            (None, Some(time_ms)) => {
                let (newest, soon_ms) = (current()?, now_ms() + FUTURE_MS);
                if time_ms > soon_ms {
                    log(&format!("{} is in the future; check the time zone", shown(time_ms)));
                } else if newest.time_ms > soon_ms {
                    log("the newest catalog is dated in the future, so a clock is or was wrong; \
                         choose a --catalog from outrider archive versions");
                }
                history::at(store, newest.name, time_ms)?
            }
            (None, None) => current()?,
        };
        Horizon::read(store)?.check(&head).map(|()| head)
    }
}
