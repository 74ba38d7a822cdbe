//! Entropy, from the CPU or a virtio device only.
//!
//! Every request reads the source. A generator that was seeded once would repeat its output in two
//! machines resumed from one snapshot.

use crate::virtio::{Device, Dma, Place, Transport};
use core::arch::asm;
use core::arch::x86_64::{__cpuid, __cpuid_count};
use outrider_hal::Entropy;
use virtio_drivers::device::rng::VirtIORng;

/// A source of entropy.
#[expect(clippy::large_enum_variant, reason = "there is one of it, and no heap")]
pub(crate) enum Source {
    /// The processor's RDSEED.
    Seed,
    /// The processor's RDRAND.
    Random,
    /// A virtio entropy device.
    Device(VirtIORng<Dma, Transport>),
}

impl Source {
    /// The best available source. `device` is the virtio entropy device, if any. `None` if there is
    /// no source or it does not work.
    pub(crate) fn find(device: Option<Place>) -> Option<Source> {
        let mut source = if __cpuid(0).eax >= 7 && __cpuid_count(7, 0).ebx >> 18 & 1 != 0 {
            Source::Seed
        } else if __cpuid(1).ecx >> 30 & 1 != 0 {
            Source::Random
        } else {
            Source::Device(VirtIORng::new(Device::open(device?).ok()?.transport).ok()?)
        };
        // A source that repeats its output is broken, as it was on some CPUs.
        let mut samples = [[0u8; 16]; 2];
        for sample in &mut samples {
            source.try_fill(sample)?;
        }
        (samples[0] != samples[1]).then_some(source)
    }

    /// The name of the source.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Source::Seed => "rdseed",
            Source::Random => "rdrand",
            Source::Device(_) => "virtio-rng",
        }
    }

    /// The source for a running server. It omits a virtio device, whose rate the host may limit.
    pub(crate) fn without_waiting(&self) -> fn() -> Option<[u8; 16]> {
        fn draw(word: fn() -> Option<u64>) -> Option<[u8; 16]> {
            let mut bytes = [0; 16];
            fill_words(&mut bytes, word).map(|()| bytes)
        }
        match self {
            Source::Seed => || draw(rdseed),
            Source::Random => || draw(rdrand),
            Source::Device(_) => || None,
        }
    }

    fn try_fill(&mut self, bytes: &mut [u8]) -> Option<()> {
        match self {
            Source::Seed => fill_words(bytes, rdseed),
            Source::Random => fill_words(bytes, rdrand),
            Source::Device(device) => {
                let mut filled = 0;
                while filled < bytes.len() {
                    let got = device.request_entropy(&mut bytes[filled..]).ok()?;
                    if got == 0 || got > bytes.len() - filled {
                        return None;
                    }
                    filled += got;
                }
                Some(())
            }
        }
    }
}

impl Entropy for Source {
    fn fill(&mut self, bytes: &mut [u8]) {
        self.try_fill(bytes).expect("the source of entropy worked at the start");
    }
}

fn fill_words(bytes: &mut [u8], word: fn() -> Option<u64>) -> Option<()> {
    /// RDSEED fails when it is read too fast, and recovers within microseconds.
    const TRIES: u32 = 10_000;
    for chunk in bytes.chunks_mut(8) {
        let word = (0..TRIES).find_map(|_| {
            let word = word();
            if word.is_none() {
                core::hint::spin_loop();
            }
            word
        })?;
        chunk.copy_from_slice(&word.to_ne_bytes()[..chunk.len()]);
    }
    Some(())
}

fn rdseed() -> Option<u64> {
    let (word, ok): (u64, u8);
    // SAFETY: used only when CPUID reports that the instruction exists.
    unsafe {
        asm!("rdseed {}", "setc {}", out(reg) word, out(reg_byte) ok, options(nomem, nostack));
    };
    (ok != 0).then_some(word)
}

fn rdrand() -> Option<u64> {
    let (word, ok): (u64, u8);
    // SAFETY: as for `rdseed`.
    unsafe {
        asm!("rdrand {}", "setc {}", out(reg) word, out(reg_byte) ok, options(nomem, nostack));
    };
    (ok != 0).then_some(word)
}
