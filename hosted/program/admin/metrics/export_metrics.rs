//! The latencies of each exported disk, as metrics.

use super::page::Page;
use crate::admin::virtual_xattr::{malformed_reply, text};
use crate::failure::Failure;
use outrider_core::metrics::definitions::MOUNT_EXPORT_SECONDS;
use outrider_hosted::mount::EXPORT_LATENCIES_XATTR;
use std::collections::BTreeMap;
use std::path::Path;

/// For each socket and operation, the sum in nanoseconds and the count of each bucket.
#[derive(Default)]
pub(crate) struct ExportLatencies(BTreeMap<[String; 2], (u64, Vec<u64>)>);

impl ExportLatencies {
    /// Queries the mount at `at`, which has reported these counters.
    pub(super) fn read(at: &Path, counters: &str) -> Result<ExportLatencies, Failure> {
        // Versions without this counter would look for a real attribute, which needs a leader.
        if !counters.contains("\nexports.no_space ") {
            return Ok(ExportLatencies::default());
        }
        let mut all: Vec<(String, String, u64, Vec<u64>)> = Vec::new();
        loop {
            let lines = text(at, &format!("{EXPORT_LATENCIES_XATTR}{}", all.len()))?;
            if lines.is_empty() {
                return Ok(all.into());
            }
            for line in lines.lines() {
                all.push(serde_json::from_str(line).map_err(|_| malformed_reply(at))?);
            }
        }
    }

    pub(super) fn show(&self, page: &mut Page) {
        let took = self.0.iter().map(|([socket, operation], (sum_ns, counts))| {
            (vec![("socket", &socket[..]), ("operation", &operation[..])], *sum_ns, counts.clone())
        });
        page.add_latencies(&MOUNT_EXPORT_SECONDS, took);
    }
}

impl<O: Into<String>> From<Vec<(String, O, u64, Vec<u64>)>> for ExportLatencies {
    fn from(all: Vec<(String, O, u64, Vec<u64>)>) -> ExportLatencies {
        let entries = all.into_iter().map(|(socket, operation, sum_ns, counts)| {
            ([socket, operation.into()], (sum_ns, counts))
        });
        ExportLatencies(entries.collect())
    }
}
