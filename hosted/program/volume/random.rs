//! Random bytes for keys, tokens and names.

use crate::failure::Failure;
use outrider_hal::Entropy;
use outrider_hosted::platform::clock::SystemEntropy;

/// Random bytes that are fit for a key.
pub(crate) fn random<const BYTES: usize>() -> Result<[u8; BYTES], Failure> {
    let mut entropy = SystemEntropy::open()
        .map_err(|error| Failure::new(format!("cannot open /dev/urandom: {error}")))?;
    let mut key = [0; BYTES];
    entropy.fill(&mut key);
    Ok(key)
}
