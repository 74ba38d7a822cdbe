//! Guest tests of a machine whose state is saved and loaded, with a clock that hides the gap.

use super::serving::{Fixture, stop};
use super::{Bench, GUEST_TIMEOUT, STATUS_FAILURE, expect};
use crate::guest::{Guest, Machine, Setup};
use outrider_cluster::wait::until;
use serde_json::json;
use std::path::Path;

/// The first load of a state is a migration, and the second a revert. Either sign reveals both.
pub(super) fn survives_a_migration_and_stops_after_a_revert(
    bench: &Bench<'_>,
) -> Result<(), String> {
    let (fixture, state) = (Fixture::new(bench)?, bench.scratch.0.join("state"));
    let mut setup = fixture.setup(bench, "alone").with("-rtc clock=vm");
    if bench.machine != Machine::Microvm {
        setup = setup.with("-global virtio-net-device.guest_announce=off -device vmgenid");
    }
    let mut guest = bench.start_with(&setup, &fixture.volume)?;
    guest.wait_for("INFO listens at")?;
    fixture.visit(1, 1)?;
    save(&guest, &state)?;
    drop(guest);

    let mut migrated = load(bench, &fixture, &setup, &state)?;
    migrated.wait_for(".0: the machine was migrated")?;
    migrated.wait_for("INFO listens at")?;
    fixture.visit(2, 2)?;
    stop(migrated)?;

    let before = fixture.run("print")?;
    let reverted = load(bench, &fixture, &setup, &state)?;
    expect(reverted, STATUS_FAILURE, &["outrider: this server's memory is older than the volume"])?;
    (fixture.run("print")? == before).ok_or("the volume has changed")?;
    fixture.check()
}

/// Saves the state while the processor is halted, so that no write has just passed its check.
fn save(guest: &Guest, state: &Path) -> Result<(), String> {
    let arguments = json!({"command-line": "info registers"});
    let registers = json!({"execute": "human-monitor-command", "arguments": arguments});
    let halts = || {
        guest.control(&["cont"]).ok()?;
        std::thread::sleep(std::time::Duration::from_millis(20));
        guest.control(&["stop"]).ok()?;
        guest.query(&registers.to_string()).ok()?.as_str()?.contains("HLT=1").then_some(())
    };
    until(GUEST_TIMEOUT, halts).ok_or("the guest is never idle")?;
    let uri = format!("exec:cat >'{}'", state.display());
    guest.control(&[&json!({"execute": "migrate", "arguments": {"uri": uri}}).to_string()])?;
    await_status(guest, "postmigrate")
}

fn load(
    bench: &Bench<'_>,
    fixture: &Fixture,
    setup: &Setup,
    state: &Path,
) -> Result<Guest, String> {
    let mut setup = setup.clone();
    setup.others[1] = vec!["-incoming".into(), format!("exec:cat '{}'", state.display())];
    let guest = bench.start_with(&setup, &fixture.volume)?;
    await_status(&guest, "paused")?;
    guest.control(&["cont"]).map(|()| guest)
}

fn await_status(guest: &Guest, status: &str) -> Result<(), String> {
    let has_it = || (guest.query("query-status").ok()?["status"] == status).then_some(());
    until(GUEST_TIMEOUT, has_it).ok_or(format!("QEMU does not reach the state {status}"))
}
