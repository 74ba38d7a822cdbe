//! The linker script and link arguments of the image. No other workspace member gets them.

use std::env;

fn main() {
    let dir = env::var("CARGO_MANIFEST_DIR").expect("cargo sets it for build scripts");
    let script = format!("{dir}/image.ld");
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={script}");
    let args = [
        "-nostartfiles",
        "-nostdlib",
        "-static",
        // The image is loaded at its link address. The prebuilt `core` works at any address.
        "-no-pie",
        // Identifies the image in its trace.
        "-Wl,--build-id=sha1",
        "-Wl,-z,noexecstack",
        "-Wl,-z,max-page-size=4096",
        // The unwind tables of the prebuilt `core` refer to it. The image never unwinds.
        "-Wl,--defsym=rust_eh_personality=0",
        "-Wl,-Tdefmt.x",
    ];
    for arg in args {
        println!("cargo:rustc-link-arg-bins={arg}");
    }
    println!("cargo:rustc-link-arg-bins=-Wl,-T{script}");
    // Compile all levels in. The filter on the command line selects among them.
    println!("cargo:rustc-env=DEFMT_LOG=trace");
}
