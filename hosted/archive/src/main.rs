//! The program `outrider-archive`, which `outrider archive` runs.

#[allow(deprecated, reason = "the provider with post-quantum algorithms takes minutes to compile")]
fn main() -> std::process::ExitCode {
    outrider_util::panics::abort_on_panic();
    let installed = rustls::crypto::ring::default_provider().install_default();
    assert!(installed.is_ok(), "a TLS provider was installed before main");
    outrider_archive::run()
}
