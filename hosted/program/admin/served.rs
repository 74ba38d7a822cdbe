//! A volume and its leader, for the commands that pause its writers: freeze and snapshot.

use crate::admin::connection::{self, AdminConnection, Target, VerifiedLeader};
use crate::admin::leader_status::LeaderStatus;
use crate::admin::retries::Setback;
use crate::admin::settings::unstopped;
use crate::failure::Failure;
use crate::health::names::client_by_id;
use crate::size;
use crate::volume::device::DeviceReader;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{FreezeReport, FreezeResult};
use outrider_hosted::platform::memory::ScratchRegion;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Added to the time for which the leader itself may wait.
pub(crate) const ANSWER_MARGIN: Duration = Duration::from_secs(15);

/// A volume and its leader.
pub(crate) struct Served {
    pub(crate) device: PathBuf,
    pub(crate) reader: DeviceReader,
    pub(crate) volume: Super,
    /// The last leader that was found.
    pub(crate) leader: Option<VerifiedLeader>,
}

impl Served {
    pub(crate) fn open(path: &Path) -> Result<Served, Failure> {
        let target = Target::find(path)?;
        target.check_served()?;
        let reader = DeviceReader::open_with_retries(&target.device)?;
        let volume = reader.volume()?;
        Ok(Served { device: target.device, reader, volume, leader: None })
    }

    /// Finds the current leader. `remedy` ends the message if no server is running.
    pub(crate) fn find_leader(&mut self, remedy: &str) -> Result<VerifiedLeader, Setback> {
        let reader = &self.reader;
        let volume = &self.volume;
        let name = reader.name();

        let found =
            connection::leader(reader, volume).map_err(|failure| Setback::Retry(failure.what))?;
        let leader = match found {
            Some(leader) => connection::verify_leader(reader, volume, &leader),
            None if unstopped(reader, volume).is_empty() => {
                let what = format!("no server is running for {name}; {remedy}");
                return Err(Failure::new(what).into());
            }
            None => Err("no server leads".to_owned()),
        };
        Ok(*self.leader.insert(leader.map_err(Setback::Retry)?))
    }

    pub(crate) fn connect<'m>(
        &self,
        memory: &'m mut ScratchRegion,
        leader: &VerifiedLeader,
    ) -> Result<AdminConnection<'m>, Setback> {
        let connected = AdminConnection::connect(memory, &self.volume, leader);
        let mut connection = connected.map_err(Setback::Retry)?;
        // A request that is not repeated must not be the first to find the leader gone.
        connection.space().map_err(Setback::Retry)?;
        Ok(connection)
    }

    fn status(&self) -> Option<LeaderStatus> {
        self.leader.and_then(|at| LeaderStatus::query(&self.volume, &at).ok())
    }

    /// The clients that a report names, with their hosts and mount points.
    pub(crate) fn clients(&self, report: &FreezeReport) -> String {
        client_names(self.status().as_ref(), report)
    }

    /// Why a freeze with this timeout has failed, and the remedy.
    pub(crate) fn obstacle(&self, report: &FreezeReport, seconds: u32) -> String {
        let clients = || self.clients(report);
        match report.result {
            FreezeResult::AlreadyFrozen => {
                "it is already frozen; wait for that freeze, or end it with outrider thaw"
                    .to_owned()
            }
            FreezeResult::Silent => format!(
                "no answer from {}; restore the connection, or power off the host and run \
                 outrider fenced",
                clients()
            ),
            FreezeResult::Evicted => format!(
                "evicted and not fenced: {}; reboot the host, or power it off and run outrider \
                 fenced",
                clients()
            ),
            FreezeResult::Relocating => format!(
                "the data that {} may still write is being copied, which goes on; retry later, or \
                 power off the host and run outrider fenced",
                clients()
            ),
            FreezeResult::NoRoom => lack_of_room(self.status().as_ref(), report),
            FreezeResult::Expired if report.count > 0 => {
                format!(
                    "{} still wrote after {seconds} s; retry with a longer --timeout",
                    clients()
                )
            }
            FreezeResult::Expired => "the timeout has expired; retry with a longer one".to_owned(),
            FreezeResult::Unconfirmed if report.count > 0 => {
                format!("{} did not confirm the pause; retry with a longer --timeout", clients())
            }
            FreezeResult::Unconfirmed => "the leader could not confirm its term; retry".to_owned(),
            FreezeResult::Done | FreezeResult::NotFrozen | FreezeResult::Interrupted => {
                "another command has thawed it; retry".to_owned()
            }
        }
    }
}

fn client_names(status: Option<&LeaderStatus>, report: &FreezeReport) -> String {
    let mut names: Vec<_> = report.clients().map(|client| client_by_id(status, client)).collect();
    let more = (report.count as usize).saturating_sub(names.len());
    names.extend((more > 0).then(|| format!("{more} more")));
    names.join(", ")
}

/// The obstacle to a snapshot whose copies of exposed blocks do not fit, and the remedy.
fn lack_of_room(status: Option<&LeaderStatus>, report: &FreezeReport) -> String {
    // Each of those clients has the size of all copies.
    let clients = status.iter().flat_map(|status| &status.clients);
    let amount = match clients.map(|client| u64::from(client.unfit_mib.get())).max() {
        Some(mib @ 1..) => size::show(mib << 20),
        Some(0) | None => "data".to_owned(),
    };
    format!(
        "there is no room to copy the {amount} that {} may still write; free space, reboot the \
         host, or power it off and run outrider fenced",
        client_names(status, report)
    )
}

#[cfg(test)]
mod tests {
    use super::{FreezeReport, FreezeResult, lack_of_room};
    use crate::health::verdict::tests::answer;
    use outrider_core::format::ClientId;

    #[test]
    fn lack_of_room_names_the_bytes_and_the_fence() {
        let report = FreezeReport::new(FreezeResult::NoRoom, [ClientId(5)]);
        let mut status = answer();
        status.clients[1].unfit_mib = 3072.into();

        let text = lack_of_room(Some(&status), &report);
        assert!(text.contains("the 3 GiB that client 5 "), "{text}");
        assert!(text.ends_with("outrider fenced"), "{text}");
        assert!(lack_of_room(None, &report).contains("the data that client 5 may"));
    }
}
