//! PERSISTENT RESERVE IN and OUT, as in SPC-4 sections 6.15 and 6.16.

use super::command::{Command, Error, Port, Report, Reservation, warn_not_persistent};
use super::ioctl::{self, ScsiResult};
use std::fs::File;
use std::thread::sleep;
use std::time::Duration;

const RESERVE_IN: u8 = 0x5e;
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;
const REPORT_CAPABILITIES: u8 = 2;

const RESERVE_OUT: u8 = 0x5f;
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const CLEAR: u8 = 3;
const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;

const WRITE_EXCLUSIVE_ALL_REGISTRANTS: u8 = 7;

const GOOD: u8 = 0;
const CHECK_CONDITION: u8 = 2;
const BUSY: u8 = 8;
const RESERVATION_CONFLICT: u8 = 0x18;
const TASK_SET_FULL: u8 = 0x28;
const ILLEGAL_REQUEST: u8 = 5;
const UNIT_ATTENTION: u8 = 6;

/// Additional sense codes, with their qualifiers.
const PORT_IN_TRANSITION: (u8, u8) = (0x04, 0x0a);
const PORT_UNAVAILABLE: (u8, u8) = (0x04, 0x0c);
const COMMUNICATION_FAILURE: (u8, u8) = (0x08, 0);
const INVALID_FIELD_IN_CDB: (u8, u8) = (0x24, 0);
const INVALID_FIELD_IN_PARAMETERS: (u8, u8) = (0x26, 0);
const INSUFFICIENT_REGISTRATION_RESOURCES: (u8, u8) = (0x55, 0x04);

/// A device reports each event, such as a preempt or a reset, in place of one command.
const ATTEMPTS: u32 = 8;
/// A port refuses commands while its array fails over. They are repeated for less than the time
/// that one command may take.
const TRANSITION_PAUSE: Duration = Duration::from_millis(100);
const TRANSITION_PAUSES: u32 = 250;
/// Room for 1023 keys. QEMU's reservation helper refuses a longer transfer.
const KEYS_BYTES: u16 = 8 << 10;
/// The most whole keys that the allocation length allows.
const KEYS_BYTES_MAX: u16 = 65528;

/// A SCSI disk: one path to a logical unit.
pub(super) struct Disk(pub(super) File);

impl Disk {
    /// Sends a command until the device has answered it. Returns that answer, and its meaning.
    fn send(
        &self,
        cdb: &[u8; 10],
        data: &mut [u8],
    ) -> Result<(ScsiResult, Result<(), Error>), Error> {
        let send = || Ok(ioctl::scsi(&self.0, cdb, data, cdb[0] == RESERVE_OUT)?);
        repeat(send, || sleep(TRANSITION_PAUSE))
    }

    fn read(&self, action: u8, bytes: u16) -> Result<Vec<u8>, Error> {
        let ([high, low], mut data) = (bytes.to_be_bytes(), vec![0; bytes.into()]);
        self.send(&[RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0], &mut data)?.1?;
        Ok(data)
    }
}

impl Port for Disk {
    /// A registration asks to persist through a power loss of the device, if the device can do so.
    fn execute(&self, command: Command) -> Result<(), Error> {
        let send = |persists| {
            let (cdb, mut parameters) = encode(command, persists);
            self.send(&cdb, &mut parameters)
        };
        let registers = matches!(command, Command::Register { .. } | Command::Verify { .. });
        match send(registers)? {
            (answer, _) if registers && refuses_persistence(&answer) => {
                send(false)?.1.inspect(|()| warn_not_persistent())
            }
            (_, result) => result,
        }
    }

    fn report(&self) -> Result<Report, Error> {
        let reservation = parse_reservation(&self.read(READ_RESERVATION, 24)?);
        Ok(Report { reservation, keys: read_keys(|bytes| self.read(READ_KEYS, bytes))? })
    }

    fn persists(&self) -> Result<bool, Error> {
        // The bit PTPL_A.
        Ok(self.read(REPORT_CAPABILITIES, 8)?[3] & 1 != 0)
    }
}

/// Repeats `send` until the device has executed the command, with a `pause` while its port is in
/// transition. Returns the last answer, and its meaning.
pub(super) fn repeat(
    mut send: impl FnMut() -> Result<ScsiResult, Error>,
    mut pause: impl FnMut(),
) -> Result<(ScsiResult, Result<(), Error>), Error> {
    let (mut attempts, mut pauses) = (0, 0);
    while attempts < ATTEMPTS {
        let answer = send()?;
        let (_, code, qualifier) = parse_sense(&answer);
        let is_in_transition =
            answer.status == CHECK_CONDITION && (code, qualifier) == PORT_IN_TRANSITION;
        if is_in_transition && pauses < TRANSITION_PAUSES {
            pauses += 1;
            pause();
        } else if let Some(result) = judge(&answer) {
            return Ok((answer, result));
        } else {
            attempts += 1;
        }
    }
    Err(Error::Failed("the device stays busy".to_owned()))
}

/// The command block and the parameter list.
pub(super) fn encode(command: Command, persists: bool) -> ([u8; 10], [u8; 24]) {
    let kind = WRITE_EXCLUSIVE_ALL_REGISTRANTS;
    let (action, kind, key, other) = match command {
        Command::Register { key } => (REGISTER_AND_IGNORE, 0, 0, key),
        Command::Verify { key } => (REGISTER, 0, key, key),
        Command::Reserve { key } => (RESERVE, kind, key, 0),
        Command::Preempt { key, victim, aborts: true } => (PREEMPT_AND_ABORT, kind, key, victim),
        Command::Preempt { key, victim, aborts: false } => (PREEMPT, kind, key, victim),
        Command::Clear { key } => (CLEAR, 0, key, 0),
    };
    let mut parameters = [0; 24];
    parameters[..8].copy_from_slice(&key.to_be_bytes());
    parameters[8..16].copy_from_slice(&other.to_be_bytes());
    parameters[20] = persists.into();
    ([RESERVE_OUT, action, kind, 0, 0, 0, 0, 0, parameters.len() as u8, 0], parameters)
}

/// The sense key, the additional sense code and its qualifier, in either format.
fn parse_sense(ScsiResult { sense, .. }: &ScsiResult) -> (u8, u8, u8) {
    match sense[0] & 0x7f {
        0x72 | 0x73 => (sense[1] & 0xf, sense[2], sense[3]),
        _ => (sense[2] & 0xf, sense[12], sense[13]),
    }
}

/// Whether this answer to a registration says that the device cannot make it persist. No other
/// failure may count, because the last registration decides that for all hosts. LIO reports a
/// communication failure if it cannot write its file of registrations.
pub(super) fn refuses_persistence(answer: &ScsiResult) -> bool {
    let (key, code, qualifier) = parse_sense(answer);
    let is_refusal = match (code, qualifier) {
        INVALID_FIELD_IN_CDB | INVALID_FIELD_IN_PARAMETERS => key == ILLEGAL_REQUEST,
        other => other == COMMUNICATION_FAILURE,
    };
    answer.status == CHECK_CONDITION && is_refusal
}

/// The result of a command; `None` if it was not executed and should be sent again.
pub(super) fn judge(result: &ScsiResult) -> Option<Result<(), Error>> {
    let ScsiResult { status, host_status, .. } = *result;
    let (key, code, qualifier) = parse_sense(result);
    let sense = || format!("sense key {key:#x}, code {code:#04x}/{qualifier:#04x}");
    Some(match status {
        // Some kernels report a transport error along with it.
        RESERVATION_CONFLICT => Err(Error::Conflict),
        CHECK_CONDITION if key == UNIT_ATTENTION => return None,
        BUSY | TASK_SET_FULL => return None,
        CHECK_CONDITION if (code, qualifier) == PORT_UNAVAILABLE => Err(Error::Unavailable),
        CHECK_CONDITION if (code, qualifier) == INSUFFICIENT_REGISTRATION_RESOURCES => {
            Err(Error::Full)
        }
        CHECK_CONDITION if key == ILLEGAL_REQUEST => {
            Err(Error::Unsupported(format!("it rejects the SCSI command ({})", sense())))
        }
        CHECK_CONDITION => Err(Error::Failed(format!("SCSI error ({})", sense()))),
        GOOD if host_status == 0 => Ok(()),
        _ => Err(Error::Failed(format!("SCSI status {status:#x}, host status {host_status:#x}"))),
    })
}

/// The length of the list that follows the header of 8 bytes.
fn list_bytes(data: &[u8]) -> usize {
    u32::from_be_bytes([data[4], data[5], data[6], data[7]]) as usize
}

/// Reads the keys with `read`, which takes the allocation length. Only a long list needs two calls.
pub(super) fn read_keys(read: impl Fn(u16) -> Result<Vec<u8>, Error>) -> Result<Vec<u64>, Error> {
    parse_keys(&match read(KEYS_BYTES)? {
        data if list_bytes(&data) > data.len() - 8 => read(KEYS_BYTES_MAX)?,
        data => data,
    })
}

pub(super) fn parse_keys(data: &[u8]) -> Result<Vec<u64>, Error> {
    let list = data[8..].get(..list_bytes(data));
    let list = list.ok_or_else(|| Error::Failed("too many registrations".to_owned()))?;
    Ok(list.as_chunks().0.iter().map(|key| u64::from_be_bytes(*key)).collect())
}

pub(super) fn parse_reservation(data: &[u8]) -> Reservation {
    match data[21] & 0xf {
        _ if list_bytes(data) == 0 => Reservation::None,
        WRITE_EXCLUSIVE_ALL_REGISTRANTS => Reservation::AllRegistrants,
        kind => Reservation::Other(kind),
    }
}
