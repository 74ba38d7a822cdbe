//! The image's metrics in Prometheus' text format 0.0.4, and its health.

use core::fmt::{self, Write};
use outrider_core::format::super_block::Super;
use outrider_core::metrics::definitions::{Definition, UP};
use outrider_core::metrics::{LeaderMetrics, Sample, Value};
use outrider_core::quorum::Role;
use outrider_core::server::Server;
use outrider_hal::Instant;

/// The metrics of one scrape.
pub struct Page<'a> {
    volume: &'a Super,
    /// This server leads, or sees another renew its lease.
    is_up: bool,
    leader: Option<LeaderMetrics>,
}

impl<'a> Page<'a> {
    /// Takes the metrics from the server's memory.
    #[must_use]
    pub fn new(now: Instant, volume: &'a Super, server: &Server<'_>) -> Page<'a> {
        let (leader, voter) = (server.metrics(now), server.voter());
        let follows = voter.role() == Role::Following && voter.device_problem().is_none();
        Page { volume, is_up: leader.is_some() || (follows && voter.has_live_leader()), leader }
    }

    fn family(
        &self,
        f: &mut fmt::Formatter<'_>,
        family: &Definition,
        samples: &[Sample<'_>],
    ) -> fmt::Result {
        let Definition { name, kind, help } = family;
        writeln!(f, "# HELP {name} {help}\n# TYPE {name} {}", kind.name())?;
        for (label, value) in samples {
            write!(f, "{name}{{")?;
            label.map_or(Ok(()), |(name, text)| write!(f, "{name}=\"{text}\","))?;
            self.volume_labels(f)?;
            match value {
                Value::Count(count) => writeln!(f, "}} {count}")?,
                Value::Millis(ms) => writeln!(f, "}} {}.{:03}", ms / 1000, ms % 1000)?,
            }
        }
        Ok(())
    }

    fn volume_labels(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("label=\"")?;
        for c in self.volume.label().chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                _ if c.is_control() => write!(f, "\\\\u{:04x}", u32::from(c))?,
                _ => f.write_char(c)?,
            }
        }
        f.write_str("\",uuid=\"")?;
        for (index, byte) in self.volume.fields().uuid.iter().enumerate() {
            write!(f, "{}{byte:02x}", if matches!(index, 4 | 6 | 8 | 10) { "-" } else { "" })?;
        }
        f.write_char('"')
    }
}

impl fmt::Display for Page<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut result = self.family(f, &UP, &[(None, Value::Count(self.is_up.into()))]);
        if let Some(leader) = &self.leader {
            leader.emit(&mut |family, samples| {
                result = result.and_then(|()| self.family(f, family, samples));
            });
        }
        result
    }
}

/// The role of a server that leads or could lead, or else the reason why it cannot, as a line.
pub fn health(server: &Server<'_>) -> Result<&'static str, &'static str> {
    let voter = server.voter();
    match voter.role() {
        Role::Starting => Err("starting\n"),
        Role::Stopping | Role::Stopped | Role::Refused(_) => Err("stopping\n"),
        _ if voter.device_problem().is_some() => Err("a quorum block cannot be read or written\n"),
        _ if voter.small_device().is_some() => Err("the disk is smaller than the volume\n"),
        _ if !voter.is_member() => Err("not one of the volume's servers\n"),
        _ if !server.is_listening() => Err("not listening at the slot's address\n"),
        Role::Draining(_) => Err("waiting for the I/O of its last term\n"),
        Role::Leading(_) => Ok("leader\n"),
        Role::Following | Role::Candidate(_) => Ok("standby\n"),
    }
}
