//! The program `outrider-csi`.

fn main() -> std::process::ExitCode {
    outrider_util::panics::abort_on_panic();
    outrider_csi::run()
}
