//! The end of a program after a panic.
//!
//! Release builds abort by themselves. Other builds unwind, as tests must, so that each crate is
//! compiled only once. A panic would there end only its thread, and leave a mount that holds its
//! locks and answers no request.

/// Makes a panic in any thread abort the process, after the hooks that are installed so far.
pub fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::abort_on_panic;
    use rustix::process::{Resource, Rlimit, Signal, setrlimit};
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    #[test]
    fn panic_of_any_thread_aborts_the_process() {
        const IS_CHILD: &str = "OUTRIDER_TEST_PANICS";
        if std::env::var_os(IS_CHILD).is_some() {
            setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
            abort_on_panic();
            assert!(std::thread::spawn(|| panic!("deliberate")).join().is_err());
            return;
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["panic_of_any_thread_aborts_the_process", "--nocapture"]).env(IS_CHILD, "1");
        let ended = child.output().unwrap();
        assert_eq!(ended.status.signal(), Some(Signal::ABORT.as_raw()));
        assert!(String::from_utf8_lossy(&ended.stderr).contains("deliberate"));
    }
}
