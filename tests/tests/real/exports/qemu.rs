//! A real QEMU whose processor only halts. The test drives its disk through qtest, as a guest's
//! driver would. `$QEMU` names another program than the one in `PATH`.

use super::guest::{FLUSH, READ};
use crate::needs::skip;
use crate::process::{Process, TIMEOUT, until};
use outrider_cluster::guest::{QEMU, query};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use zerocopy::IntoBytes;

/// The emulator of QEMU 7.2 loses stores in a migration if the memory is a multiple of 64 pages.
const MEMORY: u64 = (40 << 20) + 8192;
/// No descriptor is used twice between two boots.
const QUEUE_SIZE: u64 = 256;
const TABLE: u64 = 1 << 20;
const AVAILABLE: u64 = TABLE + 4096;
const USED: u64 = TABLE + 8192;
/// Each request has a page for its header and status, and one for its data.
const BUFFERS: u64 = 2 << 20;
/// Memory that keeps a slow migration busy, after it has sent the rings and the buffers.
const BALLAST: u64 = 8 << 20;
/// The device's registers.
const BAR: u64 = 0xe000_0000;

fn command() -> Command {
    Command::new(std::env::var_os("QEMU").unwrap_or(QEMU.into()))
}

/// QEMU's version. Without QEMU, the calling test counts as skipped.
pub(super) fn version() -> Option<Vec<u32>> {
    let printed = command().arg("--version").output().inspect_err(|_| skip(QEMU)).ok()?.stdout;
    let printed = String::from_utf8(printed).unwrap();
    Some(printed.split([' ', '.']).filter_map(|word| word.parse().ok()).take(2).collect())
}

/// A request that was sent.
#[derive(Clone, Copy)]
pub(super) struct Sent(u64);

pub(super) struct Qemu {
    _process: Process,
    /// The stem of the names of its files.
    stem: PathBuf,
    memory: File,
    qtest: BufReader<UnixStream>,
    sent: u64,
}

impl Qemu {
    /// A guest that has booted.
    pub(super) fn on(socket: &Path) -> Qemu {
        let mut qemu = Qemu::start(socket, "");
        qemu.boot();
        qemu
    }

    /// The destination of a migration.
    pub(super) fn incoming(socket: &Path) -> Qemu {
        Qemu::start(socket, &format!("-incoming unix:{}.in", socket.with_extension("").display()))
    }

    fn start(socket: &Path, options: &str) -> Qemu {
        const HALT: u8 = 0xf4;
        let stem = socket.with_extension("");
        fs::write(stem.with_extension("bios"), [HALT; 1 << 16]).unwrap();
        let reconnect =
            if version() < Some(vec![9, 2]) { "reconnect=1" } else { "reconnect-ms=1000" };
        let words = format!(
            "-machine pc,memory-backend=ram -accel tcg -nodefaults -display none -bios {0}.bios \
             -object memory-backend-file,id=ram,size={MEMORY},share=on,mem-path={0}.ram \
             -qmp unix:{0}.qmp,server=on,wait=off \
             -chardev socket,id=test,path={0}.qtest,server=on,wait=off \
             -object qtest,id=qtest,chardev=test,log=/dev/null \
             -chardev socket,id=disk,path={0}.sock,{reconnect} \
             -device vhost-user-blk-pci,chardev=disk,addr=4,vectors=0,queue-size={QUEUE_SIZE} \
             {options}",
            stem.display()
        );
        let mut process = Process::start(command().args(words.split_whitespace()));
        until("QEMU has started", || {
            assert!(process.is_running(), "{:?}", process.take_lines());
            query(&stem.with_extension("qmp"), "query-status", TIMEOUT).ok()
        });
        let qtest = UnixStream::connect(stem.with_extension("qtest")).unwrap();
        qtest.set_read_timeout(Some(TIMEOUT)).unwrap();
        let memory = File::options().read(true).write(true).open(stem.with_extension("ram"));
        Qemu {
            _process: process,
            stem,
            memory: memory.unwrap(),
            qtest: BufReader::new(qtest),
            sent: 0,
        }
    }

    pub(super) fn ask(&self, command: &str) -> Value {
        query(&self.stem.with_extension("qmp"), command, TIMEOUT).unwrap()
    }

    fn ask_with(&self, command: &str, arguments: &Value) {
        self.ask(&json!({ "execute": command, "arguments": arguments }).to_string());
    }

    /// Runs a command of qtest, and returns the number that it has read.
    fn access(&mut self, command: &str) -> u64 {
        writeln!(self.qtest.get_ref(), "{command}").unwrap();
        let mut line = String::new();
        self.qtest.read_line(&mut line).unwrap();
        assert!(line.starts_with("OK"), "{command}: {line}");
        line.trim().strip_prefix("OK 0x").map_or(0, |hex| u64::from_str_radix(hex, 16).unwrap())
    }

    /// Stores through QEMU, so that a migration sends the bytes again.
    fn put(&mut self, at: u64, bytes: &[u8]) {
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        self.access(&format!("write {at} {} 0x{}", bytes.len(), hex.concat()));
    }

    fn get<const N: usize>(&self, at: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.memory.read_exact_at(&mut bytes, at).unwrap();
        bytes
    }

    /// Resets the device, as a reboot does.
    pub(super) fn reset(&mut self) {
        self.access(&format!("writeb {} 0", BAR + 20));
    }

    /// Sets up the device and one queue, with the features `FLUSH` and `VERSION_1`.
    pub(super) fn boot(&mut self) {
        self.sent = 0;
        self.access(&format!("memset {TABLE} {} 0", 3 * 4096));
        for (register, value) in [(0x20, BAR), (0x04, 6)] {
            self.access(&format!("outl 0xcf8 {}", 0x8000_2000u32 + register));
            self.access(&format!("outl 0xcfc {value}"));
        }
        // The offsets are those of `virtio_pci_common_cfg`.
        let features = [('l', 8, 0), ('l', 12, 1 << 9), ('l', 8, 1), ('l', 12, 1)];
        let queue = [('l', 32, TABLE), ('l', 40, AVAILABLE), ('l', 48, USED), ('w', 28, 1)];
        let status = |bits| [('b', 20, bits)];
        for (width, at, value) in
            [&status(3)[..], &features, &status(11), &queue, &status(15)].concat()
        {
            self.access(&format!("write{width} {} {value}", BAR + at));
        }
    }

    pub(super) fn capacity(&mut self) -> u64 {
        512 * self.access(&format!("readl {}", BAR + 0x2000))
    }

    /// Sends a request for a block, whose buffer is filled with `byte`.
    pub(super) fn send(&mut self, kind: u64, block: u64, byte: u8) -> Sent {
        let (header, head) = (BUFFERS + 8192 * self.sent, 3 * self.sent);
        self.put(header, [kind, 8 * block, 0xff].as_bytes());
        // A store would hide a read that the mount has not logged.
        if self.get(header + 4096) != [byte; 4096] {
            self.access(&format!("memset {} 4096 {byte}", header + 4096));
        }
        let (flags, second) = (if kind == READ { 3 } else { 1 }, if kind == FLUSH { 2 } else { 1 });
        let chain =
            [(header, 16, 1, second), (header + 4096, 4096, flags, 2), (header + 16, 1, 2, 0)];
        let chain =
            chain.map(|(at, len, flags, next)| [at, len | flags << 32 | (head + next) << 48]);
        self.put(TABLE + 16 * head, chain.as_bytes());
        self.access(&format!("writew {} {head}", AVAILABLE + 4 + 2 * self.sent));
        self.sent += 1;
        self.access(&format!("writew {} {}", AVAILABLE + 2, self.sent));
        self.access(&format!("writew {} 0", BAR + 0x3000));
        Sent(self.sent - 1)
    }

    /// Whether a request has ended. Asserts that none has ended twice.
    pub(super) fn has_ended(&self, Sent(number): Sent) -> bool {
        let count = u64::from(u16::from_le_bytes(self.get(USED + 2)));
        let head = |nth| u64::from(u32::from_le_bytes(self.get(USED + 4 + 8 * nth)));
        let heads: std::collections::BTreeSet<u64> = (0..count).map(head).collect();
        assert_eq!(heads.len() as u64, count, "a request has ended twice");
        heads.contains(&(3 * number))
    }

    /// Waits for a request. Returns the byte that fills its buffer, or `None` if it has failed.
    pub(super) fn finish(&self, sent: Sent) -> Option<u8> {
        until("the request ends", || self.has_ended(sent).then_some(()));
        let header = BUFFERS + 8192 * sent.0;
        let ([status], data) = (self.get(header + 16), self.get::<4096>(header + 4096));
        assert!(status <= 1 && data == [data[0]; 4096], "status {status}, or a torn buffer");
        (status == 0).then_some(data[0])
    }

    pub(super) fn run(&mut self, kind: u64, block: u64, byte: u8) -> Option<u8> {
        let sent = self.send(kind, block, byte);
        self.finish(sent)
    }

    /// Begins a migration that takes minutes.
    pub(super) fn begin_migration(&self, to: &Qemu) {
        self.memory.write_all_at(&vec![1; (MEMORY - BALLAST) as usize], BALLAST).unwrap();
        let pause = json!({ "capability": "pause-before-switchover", "state": true });
        self.ask_with("migrate-set-capabilities", &json!({ "capabilities": [pause] }));
        self.ask_with("migrate-set-parameters", &json!({ "max-bandwidth": 100_000 }));
        self.ask_with("migrate", &json!({ "uri": format!("unix:{}.in", to.stem.display()) }));
        until("the buffers have been sent", || (to.get(BALLAST) == [1]).then_some(()));
    }

    /// Hurries the migration until it has stopped the guest.
    pub(super) fn stop_for_migration(&self) {
        self.ask_with("migrate-set-parameters", &json!({ "max-bandwidth": 1 << 30 }));
        self.await_migration("pre-switchover");
    }

    /// Ends the migration. `self` is then the destination, and `to` the source.
    pub(super) fn switch_over(&mut self, to: &mut Qemu) {
        self.ask_with("migrate-continue", &json!({ "state": "pre-switchover" }));
        self.await_migration("completed");
        until("it has arrived", || (to.ask("query-status")["status"] != "inmigrate").then_some(()));
        to.sent = self.sent;
        std::mem::swap(self, to);
    }

    pub(super) fn await_migration(&self, status: &str) {
        until(status, || (self.ask("query-migrate")["status"] == status).then_some(()));
    }
}
