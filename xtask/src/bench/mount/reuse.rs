//! Unchanged data that is used again. Each row measures its third use.

use super::applications::sh;
use super::mapper::Mapper;
use super::operations::{Result, Worker};
use crate::tools::{Failure, PYTHON, Tools, succeed};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

/// The group that needs `--packages`.
pub(super) const PACKAGES: &str = "reused packages";

const FILE_BYTES: usize = 256 << 20;
const ROWS: u64 = 2000;
const ROW_BYTES: usize = 8192;
/// The size of each other read and write.
const CALL_BYTES: usize = 128 << 10;
const AGE: Duration = Duration::from_hours(1);

/// Files of one size.
pub(super) struct Files {
    count: u64,
    bytes: usize,
    directories: u64,
}

pub(super) const LARGE: Files = Files { count: 1, bytes: FILE_BYTES, directories: 1 };
pub(super) const IMAGES: Files = Files { count: 2000, bytes: 110_000, directories: 10 };
/// It fits in any data cache, so that its row shows only the effect of the other host.
pub(super) const SITE: Files = Files { count: 300, bytes: 50_000, directories: 1 };

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

impl Files {
    fn name(&self, number: u64) -> String {
        format!("{}/{number}", number % self.directories)
    }

    /// Writes them, with the time of files that have long been at rest.
    pub(super) fn write(&self, worker: &mut Worker) -> Result<u64> {
        let (dir, mut data) = (&worker.place.dir, vec![0; CALL_BYTES]);
        worker.rng.fill(&mut data);
        for number in 0..self.count {
            if number < self.directories {
                fs::create_dir(dir.join(number.to_string())).map_err(errno)?;
            }
            let mut file = File::create(dir.join(self.name(number))).map_err(errno)?;
            for at in (0..self.bytes).step_by(CALL_BYTES) {
                file.write_all(&data[..CALL_BYTES.min(self.bytes - at)]).map_err(errno)?;
            }
            file.set_modified(SystemTime::now() - AGE).map_err(errno)?;
        }
        sh(worker, "sync .; sync -f .")
    }

    /// Reads them all, in a new order each time.
    pub(super) fn read(&self, worker: &mut Worker) -> Result<u64> {
        let (mut numbers, mut buffer) = (Vec::from_iter(0..self.count), vec![0; CALL_BYTES]);
        worker.rng.shuffle(&mut numbers);
        for number in numbers {
            let mut file = File::open(worker.place.dir.join(self.name(number))).map_err(errno)?;
            while file.read(&mut buffer).map_err(errno)? > 0 {}
        }
        Ok(self.count)
    }
}

/// Reads other rows of the large file each time. A database has it open for writing too.
pub(super) fn read_rows(worker: &mut Worker, is_writable: bool) -> Result<u64> {
    let path = worker.place.dir.join(LARGE.name(0));
    let file = File::options().read(true).write(is_writable).open(path).map_err(errno)?;
    let mut row = [0; ROW_BYTES];
    for _ in 0..ROWS {
        let at = worker.rng.usize(..FILE_BYTES / ROW_BYTES) * ROW_BYTES;
        file.read_exact_at(&mut row, at as u64).map_err(errno)?;
    }
    Ok(ROWS)
}

/// Replaces a page of the site through the next mount. Adding one would move the pages' lock only
/// if their directory happens to have the same one.
pub(super) fn upload(worker: &mut Worker) -> Result<()> {
    let [new, old] = [SITE.count, SITE.count / 2].map(|it| worker.place.remote.join(SITE.name(it)));
    fs::write(&new, [b'x'; 100]).and_then(|()| fs::rename(&new, old)).map_err(errno)
}

fn command_mapper(worker: &mut Worker, command: fn(&mut Mapper) -> io::Result<()>) -> Result<()> {
    let path = worker.place.dir.join(LARGE.name(0));
    let mapper = worker.mapper.take().map_or_else(|| Mapper::start(&path), Ok);
    mapper.and_then(|mapper| command(worker.mapper.insert(mapper))).map_err(errno)
}

pub(super) fn touch_pages(worker: &mut Worker, _: u64) -> Result<u64> {
    command_mapper(worker, Mapper::touch_pages).map(|()| 1)
}

pub(super) fn map_again(worker: &mut Worker) -> Result<()> {
    command_mapper(worker, Mapper::map_again)
}

/// Puts a directory of Python packages among the inputs.
pub(super) fn pack(
    tools: &Tools,
    packages: &Path,
    inputs: &Path,
) -> std::result::Result<(), Failure> {
    tools.need(&PYTHON)?;
    let mut tar = Command::new("tar");
    tar.args(["-c", "--exclude=tests", "-f"]).arg(inputs.join("packages.tar"));
    succeed("packing the packages", tar.arg("-C").arg(packages).arg("."))
}

pub(super) fn unpack(worker: &mut Worker, _: u64) -> Result<u64> {
    sh(worker, "tar -x -f \"$INPUTS/packages.tar\"; sync .; sync -f .")
}

/// With `-S`, Python cannot take the host's packages instead.
pub(super) fn import(worker: &mut Worker, _: u64) -> Result<u64> {
    sh(worker, "PYTHONPATH=. python3 -S -c 'import pandas, scipy.stats'")
}
