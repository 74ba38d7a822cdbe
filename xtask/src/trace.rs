//! The image's `defmt` trace: building the decoder, decoding, and a test of both on QEMU.
//!
//! The decoder is a workspace of its own with many dependencies. It is built only when a trace is
//! asked for, so the gate never builds it; the nightly run tests it.

use crate::guest::{Guest, Machine, Setup};
use crate::image;
use crate::tools::{Failure, QEMU, Tools, cargo, cargo_build, output, root, succeed, target};
use outrider_cluster::machine::Scratch;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The decoder's package and program.
pub(crate) const PACKAGE: &str = "outrider-trace";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A log of a guest's console with a crash dump.
    #[arg(required_unless_present = "check")]
    file: Option<PathBuf>,
    /// The file is the output of the guest's second serial port.
    #[arg(long)]
    stream: bool,
    /// Test the decoder instead: lints, unit tests, and the dump and stream of a guest that panics.
    #[arg(long, conflicts_with_all = ["file", "stream"])]
    check: bool,
}

/// Decodes a file with the image of this source tree, or tests the decoder.
pub(crate) fn run(tools: &Tools, options: &Options) -> Result<(), Failure> {
    let (image, decoder) = (image::build()?, build_decoder(true)?);
    match &options.file {
        Some(file) => succeed(PACKAGE, &mut decode(&decoder, &image, file, options.stream)),
        None => check(tools, &decoder, &image),
    }
}

/// The decoder's manifest.
pub(crate) fn manifest() -> PathBuf {
    root().join("unikernel/decoder/Cargo.toml")
}

fn in_workspace(command: &mut Command) -> &mut Command {
    command.arg("--manifest-path").arg(manifest()).env("CARGO_TARGET_DIR", target().join("decoder"))
}

fn decoder_path(dev: bool) -> PathBuf {
    target().join("decoder").join(if dev { "debug" } else { "release" }).join(PACKAGE)
}

/// Builds the decoder, and returns its path.
pub(crate) fn build_decoder(dev: bool) -> Result<PathBuf, Failure> {
    let mut command = cargo_build();
    in_workspace(&mut command).args((!dev).then_some("--release"));
    succeed("building the trace decoder", &mut command)?;
    Ok(decoder_path(dev))
}

/// The command that decodes a file.
fn decode(decoder: &Path, image: &Path, file: &Path, is_stream: bool) -> Command {
    let mut command = Command::new(decoder);
    command.arg("--image").arg(image).args(is_stream.then_some("--stream")).arg(file);
    command
}

/// Saves a guest's crash dump, and returns the text to show in its place: the decoded events if
/// the decoder has been built, and otherwise the command that decodes them.
pub(crate) fn show_dump(name: &str, dump: &str) -> String {
    let file =
        target().join(format!("crash-{}-{}.txt", std::process::id(), name.replace(' ', "-")));
    if let Err(error) = fs::write(&file, dump) {
        return format!("{dump}cannot save the crash dump in {}: {error}", file.display());
    }
    let decoded = output(PACKAGE, &mut decode(&decoder_path(true), &image::path(), &file, false));
    decoded.unwrap_or_else(|_| format!("crash dump: cargo xtask trace {}", file.display()))
}

fn check(tools: &Tools, decoder: &Path, image: &Path) -> Result<(), Failure> {
    succeed("cargo fmt", in_workspace(cargo().args(["fmt", "--check"])))?;
    let mut clippy = cargo();
    in_workspace(clippy.args(["clippy", "--quiet", "--all-targets"]))
        .args(["--", "-D", "warnings"]);
    succeed("cargo clippy", &mut clippy)?;
    succeed("the decoder's tests", in_workspace(cargo().args(["test", "--quiet"])))?;
    tools.need(&QEMU)?;
    for machine in Machine::ALL {
        check_guest(machine, decoder, image).map_err(Failure)?;
        println!(
            "trace: {}: the crash dump and the stream decode to the same events",
            machine.name()
        );
    }
    Ok(())
}

fn check_guest(machine: Machine, decoder: &Path, image: &Path) -> Result<(), String> {
    let scratch = Scratch::new("trace")?;
    let (console, stream) = (scratch.0.join("console"), scratch.0.join("stream"));
    let mut setup = Setup::new(machine, "selftest=panic");
    setup.stream_trace_to(&stream);
    let guest = Guest::start(&setup, image, &scratch.disk()?, &scratch, Duration::from_secs(60))?;
    let log = guest.wait()?.lines.join("\n");
    fs::write(&console, &log).map_err(|error| format!("{}: {error}", console.display()))?;
    let dumped = output(PACKAGE, &mut decode(decoder, image, &console, false))?;
    let streamed = output(PACKAGE, &mut decode(decoder, image, &stream, true))?;
    if !streamed.contains("DEBUG virtio: found device") || !dumped.contains(&streamed) {
        return Err(format!("the dump is:\n{dumped}\nand the stream:\n{streamed}"));
    }
    let foreign = log.replace("trace: image ", "trace: image 00");
    fs::write(&console, foreign).map_err(|error| format!("{}: {error}", console.display()))?;
    let result = decode(decoder, image, &console, false).output().map_err(|e| e.to_string())?;
    match String::from_utf8_lossy(&result.stderr).contains("was written by image 00") {
        true if !result.status.success() => Ok(()),
        _ => Err("the decoder accepted the trace of another image".to_owned()),
    }
}
