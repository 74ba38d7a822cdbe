//! Orders of events that a real kernel shows only by chance. An answer is the number of its thread.

use super::{Act, Answer, Job, Mention, Report, Sizes};
use outrider_core::format::Ino;

const FILE: Ino = Ino(2000);
const TELLS: Act = Act::Tells { is_prompt: true };
const APPENDS: Act = Act::Extends { appends: true };
const LAST_PAGE: Act = Act::ReadsPages { is_short: true };
const PAGES: Act = Act::ReadsPages { is_short: false };
const RAISE: Result<u32, Option<Job>> = Err(Some(Job::Raise(FILE)));

/// The core has made answers in the order of their threads.
fn enter(sizes: &mut Sizes<u32>, pid: u32, act: Act, size: u64) -> Result<u32, Option<Job>> {
    enter_as(sizes, pid, act, size, 0o644)
}

fn enter_as(
    sizes: &mut Sizes<u32>,
    pid: u32,
    act: Act,
    size: u64,
    mode: u16,
) -> Result<u32, Option<Job>> {
    let rights = (act != APPENDS).then_some((mode, 0, 0));
    let mentions = vec![Mention { ino: FILE, size, rights, act }];
    sizes.enter(Answer { pid, order: pid.into(), mentions, body: pid })
}

/// The file is open, with 100 bytes.
fn opened(writes: bool) -> Sizes<u32> {
    let mut sizes = Sizes::new();
    assert_eq!(enter(&mut sizes, 1, TELLS, 100), Ok(1));
    assert_eq!(enter(&mut sizes, 1, Act::Opens { writes }, 100), Ok(1));
    sizes
}

fn raise(sizes: &mut Sizes<u32>, to: u64) -> Vec<u32> {
    assert_eq!(sizes.raise(FILE), Ok(to));
    sizes.report(FILE, Report::Raised(to)).0
}

#[test]
fn nothing_waits_while_no_other_host_resizes_a_file() {
    let sizes = &mut opened(false);
    assert!([LAST_PAGE, TELLS].iter().all(|act| enter(sizes, 2, *act, 100).is_ok()));
    let sizes = &mut opened(true);
    for (act, size) in [(APPENDS, 200), (Act::Sets, 5), (APPENDS, 50)] {
        assert!([act, TELLS, Act::Reads].iter().all(|act| enter(sizes, 2, *act, size).is_ok()));
    }
    sizes.close(FILE);
    assert!(sizes.files.is_empty());
    assert_eq!(enter(sizes, 3, Act::Opens { writes: false }, 50), Ok(3));
}

#[test]
fn who_learns_that_a_file_has_grown_waits_until_the_kernel_knows() {
    for act in [TELLS, Act::Reads, PAGES, LAST_PAGE, Act::Opens { writes: true }] {
        let sizes = &mut opened(false);
        assert_eq!(enter(sizes, 2, act, 300), RAISE);
        assert_eq!(enter(sizes, 3, act, 300), Err(None));
        assert_eq!(raise(sizes, 300), [2, 3]);
        assert_eq!(enter(sizes, 4, act, 300), Ok(4));
    }
}

#[test]
fn an_answer_that_may_set_the_size_is_waited_for_until_it_is_written() {
    for (act, is_waited_for) in [(TELLS, true), (Act::Sets, true), (APPENDS, true), (PAGES, false)]
    {
        let sizes = &mut opened(false);
        assert_eq!(enter(sizes, 2, act, 50), Ok(2));
        sizes.written(1);
        assert_eq!(sizes.unwritten(FILE) == [2], is_waited_for, "{act:?}");
        sizes.written(2);
        assert!(sizes.unwritten(FILE).is_empty());
    }
    let sizes = &mut opened(false);
    assert_eq!(enter(sizes, 2, TELLS, 300), RAISE);
    assert!(sizes.unwritten(FILE).is_empty(), "the job for which it is held would wait for it");
    assert_eq!(raise(sizes, 300), [2]);
    sizes.written(1);
    assert_eq!(sizes.unwritten(FILE), [2]);
}

#[test]
fn a_file_may_grow_between_its_lookup_and_its_opening() {
    let sizes = &mut Sizes::new();
    assert_eq!(enter(sizes, 1, TELLS, 100), Ok(1));
    assert_eq!(enter(sizes, 2, Act::Opens { writes: false }, 200), RAISE);
}

#[test]
fn zeros_are_given_when_the_size_does_not_reach_them() {
    for act in [TELLS, Act::Sets, Act::Reads] {
        let sizes = &mut opened(false);
        assert_eq!(enter(sizes, 2, act, 10), Ok(2), "which the kernel may not have taken");
        assert_eq!(enter(sizes, 3, LAST_PAGE, 10), Err(Some(Job::Lower(FILE, 3))));
        assert_eq!(sizes.report(FILE, Report::Lowered), (vec![3], vec![]));
        assert_eq!(enter(sizes, 4, LAST_PAGE, 10), Ok(4));
    }
}

#[test]
fn a_size_grows_when_the_cutter_has_heard_and_his_page_comes_before() {
    let sizes = &mut opened(false);
    assert_eq!(enter(sizes, 2, TELLS, 10), Ok(2));
    assert_eq!(enter(sizes, 3, PAGES, 9000), RAISE);
    assert_eq!(sizes.raise(FILE), Err(vec![2]));
    assert_eq!(enter(sizes, 4, TELLS, 9000), Err(None));
    assert_eq!(enter(sizes, 5, APPENDS, 8000), Err(None));
    assert_eq!(sizes.report(FILE, Report::CutterWaits), (vec![3], vec![]));
    assert_eq!(raise(sizes, 9000), [4, 5]);
}

#[test]
fn a_truncation_is_not_undone() {
    let sizes = &mut opened(true);
    assert_eq!(enter(sizes, 2, Act::Reads, 200), RAISE);
    assert_eq!(sizes.raise(FILE), Ok(200));
    assert_eq!(enter(sizes, 4, Act::Sets, 0), Err(None));
    assert_eq!(sizes.report(FILE, Report::Raised(200)), (vec![2, 4], vec![]));
    assert_eq!(enter(sizes, 3, Act::Reads, 200), Ok(3), "it was overtaken");
}

#[test]
fn new_rights_are_not_thrown_away() {
    let sizes = &mut opened(false);
    let acts = [Act::Reads, Act::Tells { is_prompt: false }, PAGES, TELLS];
    assert!(acts.iter().all(|act| enter_as(sizes, 2, *act, 200, 0o600).is_ok()));
    assert_eq!(enter_as(sizes, 3, TELLS, 300, 0o600), RAISE);

    let sizes = &mut opened(false);
    assert_eq!(enter_as(sizes, 2, Act::Sets, 100, 0o666), Ok(2));
    assert_eq!(enter(sizes, 3, TELLS, 200), Ok(3), "those from before are new again");
}

#[test]
fn rights_that_a_raising_has_overtaken_are_told_again() {
    let sizes = &mut opened(false);
    assert_eq!((enter(sizes, 2, Act::Reads, 200), sizes.raise(FILE)), (RAISE, Ok(200)));
    assert_eq!(enter_as(sizes, 3, TELLS, 300, 0o600), Err(None));
    assert_eq!(sizes.report(FILE, Report::Raised(200)), (vec![2, 3], vec![]));
    assert_eq!(enter_as(sizes, 4, TELLS, 400, 0o600), Ok(4));
}

#[test]
fn a_size_is_lowered_after_an_appender_has_counted_on_from_the_old_one() {
    let (sizes, lower) = (&mut opened(false), Job::Lower(FILE, 2));
    assert_eq!(enter(sizes, 2, LAST_PAGE, 10), Err(Some(lower)));
    assert_eq!(enter(sizes, 3, APPENDS, 110), Ok(3));
    assert_eq!(sizes.report(FILE, Report::Lowered), (vec![], vec![lower]));
    assert_eq!(sizes.lower(FILE), (10, vec![3]));
    assert_eq!(sizes.report(FILE, Report::Lowered), (vec![2], vec![]));
}

#[test]
fn a_size_is_lowered_after_a_larger_one_was_heard_that_is_out_of_date() {
    let (sizes, lower) = (&mut opened(false), Job::Lower(FILE, 3));
    assert_eq!(enter(sizes, 3, LAST_PAGE, 10), Err(Some(lower)));
    assert_eq!(enter(sizes, 2, TELLS, 100), Ok(2), "it was overtaken");
    assert_eq!(sizes.report(FILE, Report::Lowered), (vec![], vec![lower]));
    assert!(sizes.lower(FILE).1.contains(&2));
    assert_eq!(sizes.report(FILE, Report::Lowered), (vec![3], vec![]));
}

#[test]
fn zeros_that_pass_a_held_append_go_if_the_kernel_has_placed_that_behind_the_end() {
    for (kernels_end, dropped) in [(20, None), (110, Some(20))] {
        let sizes = &mut opened(false);
        assert_eq!(enter(sizes, 2, TELLS, 10), Ok(2));
        assert_eq!(enter(sizes, 3, APPENDS, kernels_end), RAISE);
        assert_eq!(sizes.raise(FILE), Err(vec![2]));
        sizes.report(FILE, Report::CutterWaits);
        assert_eq!(enter(sizes, 4, LAST_PAGE, 20), Err(Some(Job::Lower(FILE, 4))));
        assert_eq!(sizes.report(FILE, Report::Lowered), (vec![4], vec![]));
        assert_eq!(sizes.raise(FILE), Ok(20));
        assert_eq!(sizes.overreached(FILE), dropped);
        assert!(sizes.unwritten(FILE).contains(&4));
    }
}
