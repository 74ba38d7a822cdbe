//! The program `outrider-csi`.

fn main() -> std::process::ExitCode {
    outrider_api::panics::abort_on_panic();
    outrider_csi::run()
}
