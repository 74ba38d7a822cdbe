//! The size of the data cache, and the locking of the mount's memory.

use super::{Config, Requests};
use outrider_hosted::platform::memory::keep_resident;
use outrider_hosted::platform::memory::reclaimable::obstacle;
use outrider_hosted::sys::{log, memory_limit};

/// The locked part of the data cache without `-o datacache`.
const DEFAULT_CACHE_MIB: u16 = 64;

/// The size of the locked part of the data cache.
pub(super) fn locked_cache_bytes(config: &Config<'_>) -> usize {
    usize::from(config.options.data_cache_mib.unwrap_or(DEFAULT_CACHE_MIB)) << 20
}

/// Locks the memory of a new client, but not what the data cache has of the host's free memory.
/// An earlier client's blocks there are invalid anyway.
pub(super) fn lock(config: &Config<'_>, requests: &Requests) {
    requests.shrink_data_cache();
    keep_resident();
    extend_data_cache(config, requests);
}

/// Lets the data cache use free memory, unless its size was given.
pub(super) fn extend_data_cache(config: &Config<'_>, requests: &Requests) {
    if config.options.data_cache_mib.is_some() {
        return;
    }
    if let Some(why) = obstacle() {
        log_absence(why);
    } else if let Err(error) = requests.extend_data_cache(memory_limit::bytes() / 4) {
        log_absence(&error.to_string());
    }
}

/// Gives that memory back if the settings of the host or the cgroup no longer allow its use.
pub(super) fn follow_settings(requests: &Requests) {
    if requests.is_data_cache_extended()
        && let Some(why) = obstacle()
    {
        requests.shrink_data_cache();
        log_absence(why);
    }
}

fn log_absence(why: &str) {
    log::notice(&format!(
        "the data cache cannot use free memory: {why}; to cache more than {DEFAULT_CACHE_MIB} MiB, \
         mount with -o datacache"
    ));
}
