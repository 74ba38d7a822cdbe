//! CRC-32C with the SSE4.2 instruction.
//!
//! The instruction has a latency of three cycles and a throughput of one per cycle, so three
//! streams are computed in parallel and then combined. The checksum is linear: a stream's state is
//! advanced over as many zero bytes as follow it, with one table lookup per state byte, and the
//! results are XORed.

use super::ZeroRun;
use core::arch::x86_64::{__cpuid, _mm_crc32_u8, _mm_crc32_u64};
use core::sync::atomic::{AtomicU8, Ordering};

/// Length of each of the three streams in bytes: a third of a block's payload, in whole words.
const STREAM: usize = 1360;

static SKIP: ZeroRun = ZeroRun::of(STREAM);

/// Returns true if the processor has SSE4.2. The result is cached because `cpuid` is slow and traps
/// in a virtual machine.
pub(super) fn available() -> bool {
    const UNKNOWN: u8 = 0;
    const NO: u8 = 1;
    const YES: u8 = 2;
    static KNOWN: AtomicU8 = AtomicU8::new(UNKNOWN);
    match KNOWN.load(Ordering::Relaxed) {
        UNKNOWN => {
            // Leaf 1 exists on every x86_64 processor; ECX bit 20 is SSE4.2.
            let yes = __cpuid(1).ecx & (1 << 20) != 0;
            KNOWN.store(if yes { YES } else { NO }, Ordering::Relaxed);
            yes
        }
        known => known == YES,
    }
}

/// Advances the raw state. Call this only if [`available`] returned true.
pub(super) fn update(crc: u32, bytes: &[u8]) -> u32 {
    debug_assert!(available());
    // SAFETY: the only caller has checked that the processor has SSE4.2.
    unsafe { update_streams(crc, bytes) }
}

#[target_feature(enable = "sse4.2")]
fn update_streams(mut crc: u32, mut bytes: &[u8]) -> u32 {
    while let Some((chunk, rest)) = bytes.split_at_checked(3 * STREAM) {
        let (a, bc) = chunk.split_at(STREAM);
        let (b, c) = bc.split_at(STREAM);
        let (a, b, c) = (a.as_chunks::<8>().0, b.as_chunks::<8>().0, c.as_chunks::<8>().0);
        let (mut crc_a, mut crc_b, mut crc_c) = (u64::from(crc), 0, 0);
        for ((a, b), c) in a.iter().zip(b).zip(c) {
            crc_a = _mm_crc32_u64(crc_a, u64::from_le_bytes(*a));
            crc_b = _mm_crc32_u64(crc_b, u64::from_le_bytes(*b));
            crc_c = _mm_crc32_u64(crc_c, u64::from_le_bytes(*c));
        }
        crc = SKIP.advance(SKIP.advance(crc_a as u32) ^ crc_b as u32) ^ crc_c as u32;
        bytes = rest;
    }
    let (words, tail) = bytes.as_chunks::<8>();
    for word in words {
        crc = _mm_crc32_u64(u64::from(crc), u64::from_le_bytes(*word)) as u32;
    }
    for byte in tail {
        crc = _mm_crc32_u8(crc, *byte);
    }
    crc
}
