//! Tests of the commands' bytes, and of the meaning of their answers.

extern crate std;

use super::{Attempts, Failure, Status, Verdict, encode, parse_keys, parse_reservation};
use crate::reservation::{Command, Reservation};
use core::assert_matches;
use std::format;
use std::string::String;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn judge(status: u8, host_status: u16, sense: &[u8]) -> Option<Result<(), Failure>> {
    match Attempts::default().judge(Status::parse(status, host_status, sense)) {
        Verdict::Done(result) => Some(result),
        Verdict::Repeat(_) => None,
    }
}

#[test]
fn scsi_commands_have_the_bytes_of_the_standard() {
    let (key, victim) = (0x0102_0304_0506_0708, 0x1112_1314_1516_1718);
    let bytes = |command, persists| {
        let (cdb, parameters) = encode(command, persists);
        format!("{} {}", hex(&cdb), hex(&parameters))
    };
    assert_eq!(
        bytes(Command::Register { key }, true),
        "5f060000000000001800 000000000000000001020304050607080000000001000000"
    );
    assert_eq!(
        bytes(Command::Preempt { key, victim, aborts: true }, false),
        "5f050700000000001800 010203040506070811121314151617180000000000000000"
    );
}

#[test]
fn command_that_was_not_executed_is_repeated_a_limited_number_of_times() {
    let (transition, attention) = (&[0x72, 2, 4, 0x0a][..], &[0x70, 0, 6][..]);
    for (status, sense, repeats) in [(2, transition, 250), (8, &[], 250), (2, attention, 7)] {
        let (mut attempts, status) = (Attempts::default(), Status::parse(status, 0, sense));
        assert!((0..repeats).all(|_| matches!(attempts.judge(status), Verdict::Repeat(_))));
        assert_eq!({ attempts }.judge(Status::parse(0, 0, &[])), Verdict::Done(Ok(())));
        assert_eq!(attempts.judge(status), Verdict::Done(Err(Failure::Busy)));
    }
}

#[test]
fn only_an_executed_command_is_a_success() {
    assert_eq!(judge(0, 0, &[]), Some(Ok(())));
    assert_eq!(judge(0x18, 0x11, &[]), Some(Err(Failure::Conflict)));
    assert_matches!(judge(0, 0x0f, &[]), Some(Err(Failure::Failed(_))), "the transport failed");
    assert_matches!(judge(0x40, 0, &[]), Some(Err(Failure::Failed(_))), "the task was aborted");
    assert_matches!(judge(2, 0, &[0x70, 0, 5]), Some(Err(Failure::Rejected(_))));
    assert_eq!(judge(2, 0, &[0x72, 5, 0x55, 4]), Some(Err(Failure::Full)));
    assert_eq!(judge(2, 0, &[0x72, 2, 4, 0x0c]), Some(Err(Failure::Unavailable)));
    assert_eq!(judge(2, 0, &[0x72, 6, 0x2a, 5]), None);
    assert_eq!(judge(2, 0, &[0x72, 2, 4, 1]), None, "it is becoming ready");
    assert_eq!(judge(2, 0, &[0x70, 0, 1]), Some(Ok(())), "it has recovered");
    assert_matches!(judge(2, 0, &[0x71, 0, 1]), Some(Err(_)), "it is a deferred error");
}

#[test]
fn only_a_refusal_by_the_device_gives_up_persistence() {
    let refuses = |status, host_status, key, code| {
        let mut sense = [0; 32];
        (sense[0], sense[2], sense[12]) = (0x70, key, code);
        judge(status, host_status, &sense).unwrap().is_err_and(Failure::refuses_persistence)
    };
    assert!(refuses(2, 0, 5, 0x26) && refuses(2, 0, 5, 0x24) && refuses(2, 0, 2, 8));
    assert!(!refuses(2, 0, 5, 0x55) && !refuses(2, 0, 5, 0x25));
    assert!(!refuses(0, 0x0f, 0, 0) && !refuses(2, 0, 2, 4) && !refuses(0x18, 0, 0, 0));
}

#[test]
fn reports_are_parsed_and_a_truncated_one_is_an_error() {
    let mut keys = [0; 24];
    (keys[7], keys[15], keys[16]) = (16, 7, 1);
    assert!(parse_keys(&keys).unwrap().eq([7, 1 << 56]));
    assert!((0..24).all(|len| parse_keys(&keys[..len]).is_none()));
    let mut held = [0; 24];
    assert_eq!(parse_reservation(&held), Some(Reservation::None));
    (held[7], held[21]) = (16, 7);
    assert_eq!(parse_reservation(&held), Some(Reservation::AllRegistrants));
    assert!((0..22).all(|len| parse_reservation(&held[..len]).is_none()));
}
