//! `outrider reserve test`: its report.

use crate::admin::reserve::nodes;
use crate::admin::reserve::test::{Fenced, Verdict, test};
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::reservation::{device_error, open_host};
use serde_json::json;
use std::path::Path;

pub(super) fn run(path: &Path, json: bool) -> Result<(), Failure> {
    let reader = DeviceReader::open(path)?;
    let (volume, name) = (reader.volume_to_use()?, reader.name());
    let failed = |error| device_error(path, "test", &error);
    let mut host = open_host(path, &volume).map_err(failed)?;
    host.device().state().map_err(failed)?;
    let leader = nodes::enforcing_leader(&reader, &volume)?;
    match test(path, &volume, &leader, &mut host)? {
        Verdict::Unfenced(failure) => {
            Err(Failure::new(format!("{}; run outrider reserve off", failure.what)))
        }
        Verdict::Fenced(Fenced { preempt_ms: ms, refused, skipped }) if json => {
            let report =
                json!({ "preempt_ms": ms, "refused_paths": refused, "skipped_paths": skipped });
            output::show(&report, true)
        }
        Verdict::Fenced(fenced) => {
            output::put(format!("{name}: {}\n", fenced.describe()).as_bytes())
        }
    }
}
