//! A script in which the guests of two mounts contend for an image, through the exports' real
//! [`Ownership`].
//!
//! # Invariants
//!
//! * A guest that may use the image finds in it exactly what it remembers.
//! * The rightful guest gets the image, unless a crash may have lost its writes. It does
//!   after the death of the last owner's host too.

use super::Script;
use super::calls::{File, begin_with, call, create_named, fsync, open, outcome};
use super::journals::stage::{OTHER, WRITER, pair};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MINUTE, SECOND};
use outrider_core::client::op::{Op, SetAttr, SyncScope, WriteAt};
use outrider_core::format::BLOCK_BYTES;
use outrider_hosted::mount::exports::ownership::{Call, Claim, OpenImage, Ownership, Peer};
use std::time::Duration;

/// Guests boot, write, pause, migrate and exit at random, while their mounts reload and crash.
/// Then the image is replaced, and a host dies.
pub const ONE_OWNER: Script =
    Script { name: "an image has one owner", run: || (0..6).try_for_each(one_owner) };

const BLOCKS: usize = 16;
const STEPS: u8 = 40;
/// The default, which is longer than a guest waits for a holder that responds.
const RECOVERY: Duration = Duration::from_secs(30);

struct Export {
    file: File,
    owner: Ownership,
    /// The contents that its guest remembers, if that has used the image.
    memory: Option<Vec<u8>>,
    is_unsynced: bool,
}

struct Site {
    stage: Cluster,
    exports: [Export; 2],
    /// The export whose guest must not be refused.
    rightful: Option<usize>,
    rng: Rng,
}

fn ownership(File { ino, handle, .. }: File, claim: Claim, rng: &mut Rng) -> Ownership {
    let image = OpenImage {
        ino,
        handle,
        pid: 1,
        is_writable: true,
        is_shared: false,
        is_serverless: false,
        has_clones: false,
        recovery: RECOVERY,
        path_id: Some(1 << 47),
        export_id: 1,
    };
    Ownership::new(image, claim, rng.below(u64::MAX))
}

fn create_image(stage: &mut Cluster, name: &str) -> Result<File, Violation> {
    let file = create_named(&mut stage.world, WRITER, name)?;
    let set = SetAttr { size: Some((BLOCKS * BLOCK_BYTES) as u64), ..SetAttr::default() };
    call(&mut stage.world, WRITER, Op::Setattr { ino: file.ino, handle: None, set })?;
    call(&mut stage.world, WRITER, fsync(file)).map(|_| file)
}

fn one_owner(seed: u64) -> Result<(), Violation> {
    let mut stage = pair(15).each_server(|it| it.timing.recovery = RECOVERY).start()?;
    let mut rng = Rng::new(seed);
    let file = create_image(&mut stage, "image")?;
    let exports = [file, open(&mut stage.world, OTHER, file)?].map(|file| {
        let owner = ownership(file, Claim::default(), &mut rng);
        Export { file, owner, memory: None, is_unsynced: false }
    });
    let mut site = Site { stage, exports, rightful: None, rng };
    for byte in 1..=STEPS {
        let at = site.rng.below(2) as usize;
        let runs = site.run(at, byte)?;
        match site.rng.below(8) {
            0 | 1 => site.stop(at, false)?,
            2 => site.crash(at)?,
            3 | 4 if runs => site.migrate(at, byte)?,
            5 => {}
            _ => site.exit(at)?,
        }
    }
    site.migrate_past_second_guest()?;
    site.replace_image()?;
    site.lose_host()?;
    site.stage.audit_volume()
}

impl Site {
    /// Makes an export's calls until it has none, or has waited for minutes. Its mount may be
    /// reloaded between any two.
    fn settle(&mut self, at: usize) -> Result<(), Violation> {
        self.make_calls(at, 3 * MINUTE)
    }

    fn make_calls(&mut self, at: usize, how_long: Duration) -> Result<(), Violation> {
        let Export { file, owner, is_unsynced, .. } = &mut self.exports[at];
        let (world, host) = (&mut self.stage.world, file.host);
        let end = world.clock(host).plus(how_long);
        while world.clock(host) < end {
            if self.rng.below(30) == 0 {
                *owner =
                    Ownership::new(*owner.image(), owner.claim().clone(), self.rng.below(u64::MAX));
            }
            let id = match owner.poll_call(world.clock(host)) {
                Some(Call::Op(op, payload)) => {
                    *is_unsynced &= !matches!(op, Op::Fsync { .. });
                    begin_with(world, host, op, &payload)
                }
                Some(Call::Lock(command, lock)) => world
                    .with(host, |at: &mut Platform, _| at.lock_file(command, &lock))
                    .expect("it runs"),
                None if owner.poll_timeout().is_none() => break,
                None => {
                    world.run(3 * SECOND)?;
                    continue;
                }
            };
            let result = outcome(world, host, id, 5 * MINUTE)?.expect("the call ends");
            let bytes = result.as_ref().map_or(Vec::new(), |output| output.data.clone());
            owner.handle_answer(world.clock(host), result.map(|output| output.reply), &bytes);
        }
        Ok(())
    }

    /// Starts or continues a guest, which then reads all and writes a block. Returns whether it
    /// can.
    fn run(&mut self, at: usize, byte: u8) -> Result<bool, Violation> {
        let export = &mut self.exports[at];
        export.owner.handle_start(export.memory.is_some());
        self.settle(at)?;
        while self.exports[at].owner.may_read() && !self.exports[at].owner.may_write() {
            self.exports[at].owner.want_write();
            self.settle(at)?;
        }
        let Export {
            file: File { host, ino, handle },
            ref owner,
            ref mut memory,
            ref mut is_unsynced,
        } = self.exports[at];
        let is_right = self.rightful.is_none_or(|rightful| owner.may_write() == (rightful == at));
        self.stage
            .require(&format!("just the rightful guest has the image: {owner:?}"), is_right)?;
        if !owner.may_write() {
            return Ok(false);
        }
        let read = Op::Read { ino, handle, at: 0, len: (BLOCKS * BLOCK_BYTES) as u32 };
        let found = call(&mut self.stage.world, host, read)?.data;
        let memory = memory.get_or_insert_with(|| found.clone());
        self.stage.require("the image is as its guest remembers", *memory == found)?;
        let offset = self.rng.below(BLOCKS as u64) as usize * BLOCK_BYTES;
        // Only a first write to a block changes the map.
        *is_unsynced |= memory[offset] == 0;
        memory[offset..][..BLOCK_BYTES].fill(byte);
        // The simulated platform defers writes, so an overwrite needs a sync to be on the device.
        let (at_disk, len, sync) = (
            WriteAt::Disk(offset as u64),
            BLOCK_BYTES as u32,
            (!*is_unsynced).then_some(SyncScope::All),
        );
        let write = Op::Write { ino, handle, at: at_disk, len, clear_setid: false, sync };
        let id = begin_with(&mut self.stage.world, host, write, &[byte; BLOCK_BYTES]);
        let written = outcome(&mut self.stage.world, host, id, 5 * MINUTE)?;
        self.rightful = Some(at);
        self.stage.require("the write succeeds", matches!(written, Some(Ok(_)))).map(|()| true)
    }

    fn connect(&mut self, at: usize) -> Result<(), Violation> {
        self.exports[at].owner.handle_connect(Peer::default(), false);
        self.settle(at)
    }

    /// Ends all guests, and boots one.
    fn boot_alone(&mut self, at: usize) -> Result<(), Violation> {
        (0..2).try_for_each(|at| self.exit(at))?;
        self.connect(at)?;
        self.rightful = Some(at);
        self.run(at, 1).map(drop)
    }

    /// A second guest has waited for a while when the first stops for a migration.
    fn migrate_past_second_guest(&mut self) -> Result<(), Violation> {
        self.boot_alone(0)?;
        self.exports[1].owner.handle_start(false);
        self.make_calls(1, 15 * SECOND)?;
        self.stop(0, true)?;
        self.make_calls(1, 8 * SECOND)?;
        self.stage
            .require("the image is kept for the destination", !self.exports[1].owner.may_read())
    }

    fn change_file(&mut self, at: usize, new: File) -> Result<(), Violation> {
        let Export { file, owner, .. } = &mut self.exports[at];
        *file = open(&mut self.stage.world, file.host, new)?;
        *owner = ownership(*file, Claim::default(), &mut self.rng);
        self.settle(at)
    }

    /// A guest migrates to an export that has found another file at the path. Its source has exited
    /// when it arrives. Then it migrates back. The next guest migrates with the new file.
    fn replace_image(&mut self) -> Result<(), Violation> {
        self.boot_alone(0)?;
        let new = create_image(&mut self.stage, "restored")?;
        self.change_file(1, new)?;
        self.connect(1)?;
        self.stop(0, true)?;
        self.exports[1].memory = self.exports[0].memory.clone();
        self.exit(0)?;
        self.run(1, 2)?;
        self.change_file(0, new)?;
        self.connect(0)?;
        self.exports[0].memory = self.exports[1].memory.clone();
        self.exit(1)?;
        self.run(0, 2)?;
        self.boot_alone(1)?;
        self.migrate(1, 3)
    }

    /// The owner's host dies, and its guest boots on the other at once.
    fn lose_host(&mut self) -> Result<(), Violation> {
        self.boot_alone(0)?;
        self.connect(1)?;
        self.stage.world.crash(self.exports[0].file.host);
        self.exports[1].owner.handle_start(false);
        self.settle(1)?;
        self.stage
            .require("a dead host's guest gets its image", self.exports[1].owner.may_read())?;
        self.stage.boot()
    }

    fn stop(&mut self, at: usize, is_migrating: bool) -> Result<(), Violation> {
        self.exports[at].owner.handle_stop(is_migrating);
        self.settle(at)
    }

    fn exit(&mut self, at: usize) -> Result<(), Violation> {
        self.exports[at].owner.handle_disconnect();
        self.exports[at].memory = None;
        self.rightful.take_if(|rightful| *rightful == at);
        self.settle(at)
    }

    fn crash(&mut self, at: usize) -> Result<(), Violation> {
        let Export { file, owner, is_unsynced, .. } = &mut self.exports[at];
        self.rightful.take_if(|rightful| *rightful == at && *is_unsynced);
        let claim = owner.claim().clone().without_locks(i64::MAX, std::mem::take(is_unsynced));
        self.stage.world.crash(file.host);
        self.stage.boot()?;
        *file = open(&mut self.stage.world, file.host, *file)?;
        *owner = ownership(*file, claim, &mut self.rng);
        self.settle(at)
    }

    /// The source stays. Its mount may crash just before the guest stops, or just after that.
    fn migrate(&mut self, from: usize, byte: u8) -> Result<(), Violation> {
        let (to, crash) = (1 - from, self.rng.below(3));
        self.exit(to)?;
        self.connect(to)?;
        if crash == 0 {
            self.crash(from)?;
        }
        self.stop(from, true)?;
        self.rightful = self.rightful.map(|_| to);
        if crash == 1 {
            self.crash(from)?;
        }
        self.exports[to].memory = self.exports[from].memory.clone();
        self.run(to, byte + STEPS).map(drop)
    }
}
