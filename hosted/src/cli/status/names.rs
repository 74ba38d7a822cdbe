//! What hosts, mounts and times are called.

use outrider_core::format::quorum::HostId;
use outrider_core::format::wire::message::{Card, ClientStatusRecord};
use outrider_hosted::sys::host::show_id;
use std::time::Duration;

/// What hosts are called.
#[derive(Debug, Clone, Default)]
pub(super) struct Names {
    /// This one, by each name that the volume may know it by.
    pub(super) here: Vec<HostId>,
    /// What the mounts say of themselves.
    pub(super) cards: Vec<Card>,
}

impl Names {
    /// What a mount says of itself.
    pub(super) fn card(&self, client: &ClientStatusRecord) -> Option<&Card> {
        self.cards.iter().find(|card| card.client == client.client)
    }

    /// A mount's host.
    pub(super) fn host(&self, client: &ClientStatusRecord) -> String {
        let name = self.card(client).map(|card| plain(card.host())).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| match self.here.contains(&HostId(client.host_id)) {
            true => "this host".to_owned(),
            false => format!("host {}", &show_id(client.host_id)[..8]),
        })
    }

    /// A mount, and where it is.
    pub(super) fn mount(&self, client: &ClientStatusRecord) -> String {
        let at = self.card(client).map(|card| plain(card.at())).filter(|at| !at.is_empty());
        let at = at.map_or(String::new(), |at| format!(":{at}"));
        format!("mount {} on {}{at}", client.client, self.host(client))
    }
}

/// What others call something, as text that does nothing to a terminal.
pub(in crate::cli) fn plain(bytes: &[u8]) -> String {
    outrider_hosted::sys::escape::plain(String::from_utf8_lossy(bytes))
}

/// A time as people say it.
pub(super) fn span(time: Duration) -> String {
    let seconds = time.as_secs();
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86400);
    match (days, hours, minutes, seconds) {
        (0, 0, 0, 0) => format!("{} ms", time.as_millis()),
        (0, 0, 0, _) => format!("{seconds} s"),
        (0, 0, ..) => format!("{minutes} min"),
        (0, ..) => format!("{hours} h {} min", minutes % 60),
        _ => format!("{days} d {} h", hours % 24),
    }
}
