//! The driver's own metrics. Each appears once the process has used it.

use crate::error::Result;
use outrider_api::metrics_http;
use outrider_hosted::sys::log;
use prometheus::{
    IntCounterVec, IntGauge, TextEncoder, register_int_counter_vec, register_int_gauge,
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
pub(crate) static UNPROTECTED_TARGETS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_unprotected_targets", "Read-only targets that a runtime can make writable")
});
pub(crate) static STOPPING_MOUNTS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_stopping_mounts", "Deleted mount pods that still run"));
pub(crate) static FAILING_OBJECTS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_failing_objects", "Claims and volumes whose last change has failed")
});
pub(crate) static METADATA_UNLIMITED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("outrider_csi_metadata_unlimited", "1 if the volume lacks the feature metadata-quotas")
});
pub(crate) static TRASH_ENTRIES: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("outrider_csi_trash_entries", "Deleted claims that can be restored"));

fn gauge(name: &str, help: &str) -> IntGauge {
    register_int_gauge!(name, help).expect("the name is unique")
}

/// Serves the metrics from a new thread.
pub(crate) fn serve(address: SocketAddr) -> Result<()> {
    let listener = metrics_http::listen(address, log::notice).map_err(Status::internal)?;
    let page = || {
        let text = TextEncoder::new().encode_to_string(&prometheus::gather());
        text.map(String::into_bytes).map_err(|error| error.to_string())
    };
    std::thread::spawn(move || metrics_http::run(&listener, page));
    Ok(())
}
