//! `outrider reserve test`: its report.

use crate::admin::connection::Target;
use crate::admin::reserve::nodes;
use crate::admin::reserve::test::{Fenced, Verdict, record, test};
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::{device_error, open_host};
use serde_json::json;

pub(super) fn run(target: &Target, json: bool) -> Result<(), Failure> {
    let path = &target.device;
    let reader = DeviceReader::open(path)?;
    let (volume, name) = (reader.volume_to_use()?, reader.name());
    let failed = |error| device_error(path, "test", &error);
    let mut host = open_host(path, &volume).map_err(failed)?;
    host.device().state().map_err(failed)?;
    let leader = nodes::enforcing_leader(&reader, &volume)?;
    let verdict = test(path, &volume, &leader, &mut host)?;
    record(target, verdict.has_passed());
    match verdict {
        Verdict::Unfenced(failure) => {
            Err(Failure::new(format!("{}; run outrider reserve off", failure.what)))
        }
        Verdict::Fenced(Fenced { preempt_ms: ms, refused, skipped, .. }) if json => {
            let report =
                json!({ "preempt_ms": ms, "refused_paths": refused, "skipped_paths": skipped });
            output::show(&report, true)
        }
        Verdict::Fenced(fenced) => {
            output::put(format!("{name}: {}\n", fenced.describe()).as_bytes())
        }
    }
}
