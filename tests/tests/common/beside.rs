//! Differential testing: the same random calls run in a mount and in a local ext4 directory.

use outrider_core::client::op::OpError;
use outrider_tests::model::host::{Host, reference_dir};
use outrider_tests::model::script::{Callers, Outcome, Script, Space, Subject, Value, changes};
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;

/// Whether both calls failed, for different valid reasons. In a local directory the kernel reports
/// a permission error first; on a mount it checks permissions after it has resolved the names.
fn is_other_valid_error(expected: &Outcome, given: &Outcome) -> bool {
    use OpError::{
        AccessDenied, Exists, IsDirectory, NotDirectory, NotEmpty, NotFound, NotPermitted,
    };
    let others =
        [AccessDenied, NotPermitted, NotFound, Exists, IsDirectory, NotDirectory, NotEmpty];
    matches!(expected, Err(AccessDenied | NotPermitted)) && others.map(Err).contains(given)
}

/// A random workload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Work {
    pub(crate) seed: u64,
    pub(crate) cast: Callers,
    pub(crate) space: Space,
    pub(crate) steps: usize,
    /// The trees are compared after every this many steps.
    pub(crate) compare_every: usize,
}

/// Runs the workload in `here` and in an ext4 directory. Returns the number of successful calls, or
/// `None` without ext4.
pub(crate) fn compare(here: &mut Host, work: Work) -> Option<usize> {
    let Work { seed, cast, space, steps, compare_every } = work;
    let beside = tempfile::tempdir_in(reference_dir()?).expect("temporary directory");
    set_permissions(beside.path(), Permissions::from_mode(0o777))
        .expect("the test owns the directory");
    let mut there = Host::new(beside.path().to_owned());
    let (mut there_was, mut here_was) = (there.tree_content(), here.tree_content());
    let mut succeeded = 0;
    for (number, (user, step)) in Script::new(seed, cast, space).take(steps).enumerate() {
        let at = format!("seed {seed}, step {number}, user {}: {step:?}", user.uid);
        let (expected, given) = (there.run(&user, &step), here.run(&user, &step));
        assert!(
            expected == given || is_other_valid_error(&expected, &given),
            "{at}: {given:?}, not {expected:?}"
        );
        succeeded += usize::from(expected.is_ok_and(|value| value != Value::Skipped));
        if number % compare_every == 0 {
            let (there_is, here_is) = (there.tree_content(), here.tree_content());
            let expected = changes(&there_was, &there_is);
            assert_eq!(expected, changes(&here_was, &here_is), "at the latest after {at}");
            (there_was, here_was) = (there_is, here_is);
        }
    }
    assert_eq!(there.contents(), here.contents(), "seed {seed}");
    Some(succeeded)
}
