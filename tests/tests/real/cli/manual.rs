//! The sessions of the guides print what their pages show. `scripts/manual.py` runs them.
//!
//! Needs root, /dev/fuse, loop devices and Python.

use super::archiver::run_test_of;
use crate::needs::Need;

fn run(argument: &str) {
    if Need::Python.is_met() && Need::LoopDevices.is_met() {
        run_test_of("manual.py", argument);
    }
}

#[test]
fn each_page_with_a_session_is_run() {
    run("coverage");
}

#[test]
fn tutorial_shows_its_output() {
    run("start.md");
}

#[test]
fn pages_in_archive_show_their_output() {
    run("archive");
}

#[test]
fn pages_in_concepts_show_their_output() {
    run("concepts");
}

#[test]
fn pages_in_deploy_show_their_output() {
    run("deploy");
}

#[test]
fn pages_in_operate_show_their_output() {
    run("operate");
}

#[test]
fn pages_in_protect_show_their_output() {
    run("protect");
}

#[test]
fn pages_in_recover_show_their_output() {
    run("recover");
}

#[test]
fn pages_in_services_show_their_output() {
    run("services");
}
