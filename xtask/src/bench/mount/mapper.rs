//! A process that keeps a file mapped.

use crate::tools::PYTHON;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The process, which is killed on drop.
pub(super) struct Mapper(Child);

/// It echoes each command when that is done.
const MAPPER: &str = "import mmap, os, sys
def mapped(): return mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
first = mapped()
while command := os.read(0, 1):
    mapped() if command == b'm' else first[::mmap.PAGESIZE]
    os.write(1, command)";

impl Mapper {
    pub(super) fn start(path: &Path) -> io::Result<Mapper> {
        let mut python = Command::new(PYTHON.program);
        python.args(["-Ic", MAPPER]).arg(path);
        python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map(Mapper)
    }

    /// Loads one byte from each page of the mapping.
    pub(super) fn touch_pages(&mut self) -> io::Result<()> {
        self.run(b't')
    }

    /// Maps the file a second time, without using that mapping.
    pub(super) fn map_again(&mut self) -> io::Result<()> {
        self.run(b'm')
    }

    fn run(&mut self, command: u8) -> io::Result<()> {
        self.0.stdin.as_mut().expect("it is piped").write_all(&[command])?;
        self.0.stdout.as_mut().expect("it is piped").read_exact(&mut [0])
    }
}

impl Drop for Mapper {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("xtask: cannot stop process {}: {error}", self.0.id());
        }
    }
}
