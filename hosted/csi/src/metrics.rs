//! The driver's own metrics. Each appears once the process has used it.

use crate::error::Result;
use outrider_hosted::sys::log;
use outrider_util::metrics_http;
use prometheus::{
    IntCounterVec, IntGauge, IntGaugeVec, TextEncoder, register_int_counter_vec,
    register_int_gauge, register_int_gauge_vec,
};
use std::net::SocketAddr;
use std::sync::LazyLock;
use tonic::Status;

pub(crate) static CALLS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!("outrider_csi_calls_total", "Completed calls", &["method", "code"])
        .expect("the name is unique")
});
pub(crate) static RELOAD_PENDING: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_reload_pending", "1 until the mount runs the program of this image")
});
pub(crate) static STOPPING_MOUNTS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_stopping_mounts", "Deleted mount pods that still run"));
pub(crate) static OUTDATED_MOUNTS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_outdated_mounts", "Mount pods of an earlier template"));
static TASK_FAILING: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    register_int_gauge_vec!("outrider_csi_task_failing", "1 if its last run has failed", &["task"])
        .expect("the name is unique")
});
pub(crate) static FAILING_OBJECTS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_failing_objects", "Claims and volumes whose last change has failed")
});
pub(crate) static JOBS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_jobs", "Unfinished snapshots, restores and clones"));
pub(crate) static METADATA_UNLIMITED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_metadata_unlimited", "1 if the volume lacks the feature metadata-quotas")
});
pub(crate) static TRASH_ENTRIES: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_trash_entries", "Deleted claims that can be restored"));

fn gauge(name: &str, help: &str) -> IntGauge {
    register_int_gauge!(name, help).expect("the name is unique")
}

/// Shows the result of one of the controller's periodic tasks.
pub(crate) fn record_task(name: &str, result: Result<()>) -> Result<()> {
    TASK_FAILING.with_label_values(&[name]).set(result.is_err().into());
    result
}

/// Serves the metrics from a new thread, followed by the lines of `more`.
pub(crate) fn serve(address: SocketAddr, more: impl Fn() -> String + Send + 'static) -> Result<()> {
    let listener = metrics_http::listen(address, log::notice).map_err(Status::internal)?;
    let page = move || {
        let text = TextEncoder::new().encode_to_string(&prometheus::gather());
        text.map(|text| (text + &more()).into_bytes()).map_err(|error| error.to_string())
    };
    std::thread::spawn(move || metrics_http::run(&listener, page));
    Ok(())
}
