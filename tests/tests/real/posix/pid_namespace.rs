//! A mount whose process has its own pid namespace, used by programs outside it.

use crate::needs::Need;
use crate::process::{Process, program};
use crate::volume::{Mount, Volume};
use std::fs;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// Calls chmod(2) under an interval timer until standard input ends. It goes through ctypes
/// because Python would repeat an interrupted call.
const CHMOD_UNDER_TIMER: &str = r"
import ctypes, os, select, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, False)
signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
libc = ctypes.CDLL(None, use_errno=True)
print('running', file=sys.stderr, flush=True)
while not select.select([0], [], [], 0.05)[0]:
    assert libc.chmod(sys.argv[1].encode(), 0o644) == 0, os.strerror(ctypes.get_errno())
signal.setitimer(signal.ITIMER_REAL, 0)
";

#[test]
fn handled_signal_does_not_fail_a_request_from_outside_the_namespace() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let at = volume.at("at");
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child"]).arg(program());
    command.args(["mount", "-f"]).arg(volume.device()).arg(&at);
    let mount = Mount::start(&mut command, &at);
    fs::write(at.join("file"), "").unwrap();
    let mut command = Command::new("python3");
    command.args(["-c", CHMOD_UNDER_TIMER]).arg(at.join("file")).stdin(Stdio::piped());
    let mut program = Process::start(&mut command);
    program.expect_line("running");
    // Long enough for the lease to expire and for the core to cancel an interrupted request.
    server.stop();
    sleep(Duration::from_secs(4));
    let mut server = volume.serve();
    program.close_stdin();
    assert!(program.wait().success(), "{:#?}", program.take_lines());
    drop(mount);
    server.stop();
}
