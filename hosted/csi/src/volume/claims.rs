//! The creation and growth of claims.
//!
//! # Invariants
//!
//! * A claim exists once it has its [`Record`]. That is written after its limits are durable, so
//!   no pod gets a directory without them. A retry completes a directory that has no record.
//! * A copy of a claim, as from a backup, has the record without the limits. It gets them before
//!   it is published for writing.
//! * `Record::bytes` never falls, and is never above the limit.

use super::dir::Dir;
use super::id::{CLAIMS, DATA, Name, Source, TOP, TRASH};
use super::metadata_quotas;
use super::mounted::{Lock, Mounted};
use super::writers;
use crate::error::{Context, Result, had_space};
use crate::process::{output, outrider};
use outrider_api::quota::nesting::{self, Nested};
use outrider_api::quota::place::UNFINISHED;
use outrider_hosted::sys::log;
use outrider_util::{command, shell};
use rustix::fs::{Gid, Mode, fchmod, fchown, fstat};
use serde::{Deserialize, Serialize};
use tonic::Status;

pub(super) const RECORD: &str = "trusted.csi.claim";
/// The inode limit of the smallest claims.
const INODES_MIN: u64 = 1024;

/// The parameters of a storage class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The first permissions of the directory.
    pub(crate) mode: u32,
    /// Inodes are not charged as space, so each claim also has a limit on them.
    pub(crate) bytes_per_inode: u64,
    /// The time in the trash, in place of the controller's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trash_time_s: Option<u64>,
    /// A new claim gets [a writer](super::writers), which alone decides from then on.
    #[serde(default)]
    pub(crate) enforces_read_write_once: bool,
}

impl Settings {
    /// Whether a claim with these satisfies a request for those. A version that enforces nothing
    /// may have begun it.
    pub(crate) fn satisfy(self, wanted: Settings) -> bool {
        Settings { enforces_read_write_once: wanted.enforces_read_write_once, ..self } == wanted
    }

    /// Applies those that concern the directory of a new claim.
    pub(super) fn prepare(self, claim: &Dir) -> Result<()> {
        if self.enforces_read_write_once { writers::restrict(claim) } else { Ok(()) }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) bytes: u64,
    pub(crate) settings: Settings,
    /// The last PersistentVolumeClaim, or [`LOST_OWNER`].
    pub(crate) owner: Option<Owner>,
}

/// The namespace and name of a PersistentVolumeClaim.
pub(crate) type Owner = (String, String);
/// An owner for whose name a full volume had no space. Unlike `None`, it matches no claim.
pub(crate) const LOST_OWNER: Owner = (String::new(), String::new());

/// Creates a claim unless it exists, and returns its record.
pub(crate) fn create(volume: &Mounted, name: &Name, record: Record) -> Result<Record> {
    metadata_quotas::enable(volume)?;
    let _lock = volume.lock(Lock::Claims)?;
    if let Some((claim, existing)) = find(volume, name)? {
        return claim.sync().map(|()| existing);
    }
    check_size(volume, record.bytes)?;
    volume.prepare_deletion()?;
    let claim = volume.top()?.ensure(CLAIMS)?.ensure(name.as_str())?;
    let data = claim.ensure(DATA)?;
    // It may have inherited ACLs and a group from the volume's root.
    data.remove_attribute("system.posix_acl_default")?;
    data.remove_attribute("system.posix_acl_access")?;
    fchown(&data, None, Some(Gid::ROOT)).cannot("set the claim's group")?;
    fchmod(&data, Mode::from_raw_mode(record.settings.mode)).cannot("set the claim's mode")?;
    record.settings.prepare(&claim)?;
    store(&claim, &data, &record)?;
    log::notice(&format!("created claim {} with {} bytes", name.as_str(), record.bytes));
    Ok(record)
}

/// Raises the size of a claim to at least `bytes`, and returns it.
pub(crate) fn expand(volume: &Mounted, name: &Name, bytes: u64) -> Result<u64> {
    let _lock = volume.lock(Lock::Claims)?;
    let source = Source::Claim(name.clone());
    let (claim, record) = find(volume, name)?.ok_or_else(|| not_found(volume, &source))?;
    if bytes <= record.bytes {
        return claim.sync().map(|()| record.bytes);
    }
    check_size(volume, bytes)?;
    store(&claim, &open(volume, &source)?, &Record { bytes, ..record })?;
    log::notice(&format!("expanded claim {} to {bytes} bytes", name.as_str()));
    Ok(bytes)
}

/// Gives those of the claims that lack their limits the recorded ones. A limit that an operator has
/// changed stays. A claim that fails does not stop the others.
pub(crate) fn restore_limits(volume: &Mounted, names: &[Name]) -> Result<()> {
    let calls = volume.calls()?;
    let stored = calls.limits().cannot("read the quotas")?;
    let projects = nesting::projects(&stored.into_iter().collect());
    let unlimited = |name| -> Result<Option<(Dir, Record)>> {
        let Some((claim, record)) = find(volume, name)? else { return Ok(None) };
        let Some(data) = claim.find(DATA)? else { return Ok(None) };
        let project_of = |dir: &Dir| {
            let stat = calls.ino_of(dir).and_then(|ino| calls.stat(ino));
            stat.map(|it| it.project).cannot(format!("examine {:?}", dir.path()))
        };
        // A copy inherits its project. An operator may have given several claims a common one.
        let (own, inherited) = (project_of(&data)?, project_of(&claim)?);
        let holds =
            |it: &Nested| own != inherited && it.whole != [0; 2] && it.place & UNFINISHED == 0;
        Ok((!projects.get(&own).is_some_and(holds)).then_some((data, record)))
    };
    let restore = |name| {
        let Some((data, earlier)) = unlimited(name)? else { return Ok(()) };
        // This walks the whole tree, so it must not have the lock of all claims.
        set_limits(&data, &earlier)?;
        // The claim may have been expanded or deleted meanwhile.
        let _lock = volume.lock(Lock::Claims)?;
        let Some((_, record)) = find(volume, name)? else { return Ok(()) };
        if record.bytes != earlier.bytes {
            set_limits(&data, &record)?;
        }
        log::notice(&format!("restored the limit of {} bytes on {:?}", record.bytes, data.path()));
        Ok(())
    };
    names.iter().map(restore).fold(Ok(()), Result::and)
}

/// Replaces the owner of a claim, if that exists. This also succeeds on a full volume.
pub(crate) fn record_owner(volume: &Mounted, name: &Name, owner: Owner) -> Result<()> {
    let _lock = volume.lock(Lock::Claims)?;
    let Some((claim, old)) = find(volume, name)? else { return Ok(()) };
    let write = |owner| claim.set_attribute(RECORD, &Record { owner: Some(owner), ..old });
    if old.owner.as_ref() != Some(&owner) && !had_space(write(owner))? && old.owner.is_some() {
        // A shorter value needs no space.
        write(LOST_OWNER)?;
    }
    claim.sync()
}

/// The names of all directories of claims, also of those without a record.
pub(crate) fn list(volume: &Mounted) -> Result<Vec<Name>> {
    let names = volume.top()?.ensure(CLAIMS)?.names()?;
    Ok(names.iter().filter_map(|name| Name::parse(name.to_str()?)).collect())
}

/// `None` unless the claim's creation was completed.
pub(crate) fn record(volume: &Mounted, name: &Name) -> Result<Option<Record>> {
    Ok(find(volume, name)?.map(|(_, record)| record))
}

/// The directory that pods see, or NOT_FOUND.
pub(crate) fn open(volume: &Mounted, source: &Source) -> Result<Dir> {
    let found = match source {
        Source::Claim(name) => find(volume, name)?.map_or(Ok(None), |(dir, _)| dir.find(DATA)),
        Source::Static(path) => volume.root().find(path),
    };
    found?.ok_or_else(|| not_found(volume, source))
}

/// Gives a claim's directory to a pod's `fsGroup`, unless it has a group. Permissions are only
/// added, so that a second pod does not lock out the first.
pub(crate) fn assign_group(volume: &Mounted, data: &Dir, group: u32) -> Result<()> {
    let action = format!("give {:?} to group {group}", data.path());
    if fstat(data).cannot(&action)?.st_gid != 0 {
        return Ok(());
    }
    let _lock = volume.lock(Lock::Claims)?;
    let stat = fstat(data).cannot(&action)?;
    if stat.st_gid == 0 {
        // The group comes last, so a retry repeats both steps.
        fchmod(data, Mode::from_raw_mode(stat.st_mode) | Mode::SGID | Mode::RWXG)
            .cannot(&action)?;
        fchown(data, None, Some(Gid::from_raw(group))).cannot(&action)?;
    }
    data.sync()
}

fn find(volume: &Mounted, name: &Name) -> Result<Option<(Dir, Record)>> {
    let path = [TOP, CLAIMS, name.as_str()].join("/");
    let Some(claim) = volume.root().find(path)? else { return Ok(None) };
    Ok(claim.attribute(RECORD)?.map(|record| (claim, record)))
}

fn not_found(volume: &Mounted, source: &Source) -> Status {
    let remedy = |entry: String| {
        format!(
            "; it is in the trash, so run {restore}",
            restore = command!("outrider-csi trash restore {}", shell::Name(&entry))
        )
    };
    match in_trash(volume, source).map(|entry| entry.map(remedy).unwrap_or_default()) {
        Ok(remedy) => {
            Status::not_found(format!("{:?} does not exist on the volume{remedy}", source.path()))
        }
        Err(error) => error,
    }
}

/// The name of a claim's latest entry in the trash.
fn in_trash(volume: &Mounted, source: &Source) -> Result<Option<String>> {
    let Source::Claim(name) = source else { return Ok(None) };
    let Some(trash) = volume.root().find([TOP, TRASH].join("/"))? else { return Ok(None) };
    let mut entries = trash.names()?.into_iter().map(|it| it.display().to_string());
    Ok(entries.rfind(|it| it.split('@').next() == Some(name.as_str())))
}

/// Fails if a claim of this size would be larger than the volume.
pub(crate) fn check_size(volume: &Mounted, bytes: u64) -> Result<()> {
    let size = volume.bytes()?;
    if bytes > size {
        return Err(Status::out_of_range(format!("the volume has {size} bytes, not {bytes}")));
    }
    Ok(())
}

/// Sets the limits, and then the record.
fn store(claim: &Dir, data: &Dir, record: &Record) -> Result<()> {
    set_limits(data, record)?;
    claim.set_attribute(RECORD, record)?;
    claim.sync()
}

fn set_limits(data: &Dir, record: &Record) -> Result<()> {
    output(outrider(&[])?.args(limit_arguments(record)).arg(data.path()))?;
    data.sync()
}

/// The arguments of `outrider` that give a directory the limits of a claim.
pub(super) fn limit_arguments(record: &Record) -> [String; 5] {
    let inodes = (record.bytes / record.settings.bytes_per_inode.max(1)).max(INODES_MIN);
    let (bytes, inodes) = (format!("--bytes={}", record.bytes), format!("--inodes={inodes}"));
    // Several nodes can exceed a limit a little, and so a slightly higher one too.
    ["quota", "set", "--force", &bytes, &inodes].map(str::to_owned)
}
