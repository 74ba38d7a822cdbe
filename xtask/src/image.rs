//! The build of the bootable image, and the audit of its ELF file. The audit checks that:
//!
//! * No allocator is linked in.
//! * No segment is both writable and executable, and no two segments share a page.
//! * The loaded size is at most [`BYTES_MAX`].
//! * The image has the `defmt` section and the build id that the trace decoder needs.

pub(crate) mod iso;

use crate::tools::{Failure, Tools, cargo_build, succeed, target};
use object::elf::{PF_W, PF_X, PT_LOAD};
use object::read::elf::{ElfFile64, ProgramHeader};
use object::{Endianness, Object, ObjectSymbol};
use std::path::PathBuf;
use std::{env, fs, io};

/// The unikernel's package.
pub(crate) const PACKAGE: &str = "outrider-unikernel";
/// The arguments of cargo that select the image, and nothing that needs std.
pub(crate) const SELECTION: [&str; 6] =
    ["--profile", "image", "--package", PACKAGE, "--features", "image"];
/// The image does not enable AVX, so the cipher's code for that would never run.
const FLAGS: &str = r#"--cfg chacha20_backend="sse2" --cfg poly1305_backend="soft""#;
/// Whether this machine can build the image, which has its target triple.
pub(crate) const IS_BUILT_HERE: bool = cfg!(target_arch = "x86_64");
const BYTES_MAX: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4096;

/// Parts of symbol names that only an allocator has.
const ALLOCATOR_SYMBOLS: [&str; 7] = [
    "__rust_alloc",
    "__rust_realloc",
    "__rust_dealloc",
    "__rdl_",
    "__rg_",
    "malloc",
    "alloc5alloc",
];

/// Builds the image, and returns its path.
pub(crate) fn build() -> Result<PathBuf, Failure> {
    if !IS_BUILT_HERE {
        return Err(Failure::new("the server image can be built only on x86-64, where it runs"));
    }
    let mut command = cargo_build();
    command.args(SELECTION).arg("--bins");
    // The image has the host's target triple, so flags that cargo's configuration files set for
    // host programs would apply to it too. Only flags from the environment are meant for it.
    if env::var_os("RUSTFLAGS").is_none() {
        command.env("RUSTFLAGS", FLAGS);
    }
    succeed("building the image", &mut command)?;
    publish().map_err(|error| Failure(format!("{}: {error}", path().display())))?;
    Ok(path())
}

/// Copies the image to [`path`]. A guest that starts meanwhile reads a whole file.
fn publish() -> io::Result<()> {
    let dir = target().join("release");
    fs::create_dir_all(&dir)?;
    let copy = tempfile::NamedTempFile::new_in(dir)?.into_temp_path();
    fs::copy(target().join("image/outrider-image"), &copy)?;
    Ok(copy.persist(path())?)
}

/// The path of the image that [`build`] produces.
pub(crate) fn path() -> PathBuf {
    target().join("release/outrider-image")
}

/// Builds the image, prints its size, and audits it.
pub(crate) fn run() -> Result<(), Failure> {
    let path = build()?;
    let bytes = fs::read(&path).map_err(|error| Failure(format!("{}: {error}", path.display())))?;
    let report = audit(&bytes).map_err(|error| Failure(format!("{}: {error}", path.display())))?;
    println!("{}", path.display());
    println!("{report}");
    Ok(())
}

/// The same, and then builds the bootable medium.
pub(crate) fn run_with_iso(tools: &Tools) -> Result<(), Failure> {
    run()?;
    println!("{}", iso::build(tools, &path())?.display());
    Ok(())
}

/// The sizes of the image, in bytes.
struct Report {
    file: u64,
    memory: u64,
    text: u64,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "loaded {} KiB (code {} KiB), in memory {} KiB; no allocator; no segment both \
             writable and executable",
            self.file / 1024,
            self.text / 1024,
            self.memory / 1024
        )
    }
}

fn audit(bytes: &[u8]) -> Result<Report, String> {
    let elf = ElfFile64::<Endianness>::parse(bytes).map_err(|error| error.to_string())?;
    let symbols: Vec<&str> = elf.symbols().filter_map(|symbol| symbol.name().ok()).collect();
    for symbol in &symbols {
        if let Some(part) = ALLOCATOR_SYMBOLS.iter().find(|part| symbol.contains(*part)) {
            return Err(format!("it contains an allocator ({part}): {symbol}"));
        }
    }
    if !symbols.contains(&"memcpy") {
        return Err("it has no symbols to audit".into());
    }
    if elf.section_by_name(".defmt").is_none() || !matches!(elf.build_id(), Ok(Some(_))) {
        return Err("it has no defmt section or no build id, so its trace cannot be decoded".into());
    }
    audit_segments(&elf)
}

fn audit_segments(elf: &ElfFile64<'_, Endianness>) -> Result<Report, String> {
    let endian = elf.endian();
    let mut report = Report { file: 0, memory: 0, text: 0 };
    let mut end = 0;
    let loaded = elf.elf_program_headers().iter().filter(|h| h.p_type(endian) == PT_LOAD);
    for header in loaded {
        let (addr, flags) = (header.p_vaddr(endian), header.p_flags(endian));
        if flags.contains(PF_W | PF_X) {
            return Err(format!("the segment at {addr:#x} is both writable and executable"));
        }
        if addr % PAGE_BYTES != 0 || addr < end {
            return Err(format!("the segment at {addr:#x} shares a page with another"));
        }
        end = addr + header.p_memsz(endian);
        report.file += header.p_filesz(endian);
        report.memory += header.p_memsz(endian);
        if flags.contains(PF_X) {
            report.text += header.p_filesz(endian);
        }
    }
    if report.text == 0 {
        return Err("it has no code".into());
    }
    if report.file > BYTES_MAX {
        return Err(format!("it loads {} bytes, more than {BYTES_MAX}", report.file));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::audit;
    use std::fs;

    #[test]
    fn program_with_allocator_fails_audit() {
        let own = fs::read(std::env::current_exe().unwrap()).unwrap();
        let error = audit(&own).err().unwrap();
        assert!(error.contains("allocator"), "{error}");
    }
}
