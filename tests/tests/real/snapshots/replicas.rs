//! What a source shows and does about the snapshots for its replicas, and the replicas' unit.

use super::{await_held, site};
use crate::checksums::Site;
use crate::cli::json::compare;
use crate::cli::offline_data::sh;
use crate::clones::fill;
use serde_json::{Value, json};
use std::assert_matches;

/// Creates or updates the replica of this name. Returns the name of its base.
fn sync(site: &Site, name: &str) -> String {
    site.sh(&format!(
        "$O replica sync {name}.img $([ -e {name}.img ] || echo --create) -- \
         $O replica serve one --name {name}"
    ));
    let list = compare(&["snapshot", "list"], &site.path("one"), &[]);
    let own = list["snapshots"].as_array().unwrap().iter().rfind(|it| it["replica"] == name);
    own.unwrap()["name"].as_str().unwrap().to_owned()
}

fn status(site: &Site) -> Value {
    compare(&["status"], &site.path("one"), &[])
}

/// The text of each case of `replica-holds-space`.
fn warnings(site: &Site) -> Vec<String> {
    let all = status(site)["conditions"].take();
    let own = all.as_array().unwrap().iter().filter(|it| it["name"] == "replica-holds-space");
    own.map(|it| it["text"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn only_force_deletes_a_base() {
    let Some(site) = site() else { return };
    // These two only look like bases.
    site.sh("$O snapshot create one replica-main-00000001; $O snapshot create one replica-mine");
    let base = sync(&site, "main");
    site.sh(&format!("$O snapshot list one | grep '^{base} .*for the replica main'"));
    for _ in ["with a hold", "without one"] {
        site.fails(&format!("$O snapshot delete one replica-mine {base}"), "outrider resize");
        site.sh(&format!("$O snapshot release one {base} 2>&1 | grep 'until the replica .main'"));
    }
    let prune = |keep| site.sh(&format!("$O snapshot prune one --prefix replica- --keep {keep}"));
    assert_eq!([1, 0].map(prune), ["deleted replica-main-00000001\n", "deleted replica-mine\n"]);
    site.sh(&format!(
        "$O snapshot prune one --prefix r --keep 0 2>&1 | grep 'are for replicas'
        $O snapshot delete --force --wait one {base} 2>&1 | grep 'rebased or created again'"
    ));
    assert_eq!(status(&site)["replicas"], json!([]));
    site.finish();
}

#[test]
fn status_and_metrics_show_each_replica() {
    let Some(site) = site() else { return };
    let bases = ["main", "main-2"].map(|name| (name, sync(&site, name)));
    let (status, metrics) = (status(&site), site.sh("$O metrics one"));
    let value = |start: &str| {
        let line = metrics.lines().find(|it| it.starts_with(start));
        line.and_then(|it| it.rsplit(' ').next()).expect(start).parse::<Value>().unwrap()
    };
    assert_eq!(value("outrider_snapshot_timestamp_seconds{"), 0);
    assert_eq!(value("outrider_snapshots{"), 2);
    assert_eq!(status["conditions"], json!([]));
    for (at, (name, base)) in bases.iter().enumerate() {
        let replica = &status["replicas"][at];
        assert_eq!([&replica["name"], &replica["snapshot"]], [name, &base[..]]);
        let series = format!("outrider_replica_timestamp_seconds{{replica=\"{name}\"");
        assert_eq!(value(&series), replica["created"]);
        site.sh(&format!("$O status one | grep '^{name} .* {base}$'"));
    }
    site.finish();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn base_is_reported_long_before_it_fills_the_volume_and_then_stays() {
    let Some(site) = site() else { return };
    site.sh("head -c 90M /dev/zero >one/large; $O snapshot create one mine");
    let base = sync(&site, "old");
    site.sh("rm one/large; sync one");
    await_held(&site, "volume", 90);
    // Neither the other snapshot of those blocks nor a newer base changes the warning.
    sync(&site, "new");
    for deletion in ["true", "$O snapshot delete --wait one mine"] {
        site.sh(deletion);
        let found = warnings(&site);
        assert_matches!(&found[..], [it] if it.contains("\"old\" holds about 9"), "{found:?}");
    }
    assert_eq!(status(&site)["state"], "healthy");
    site.sh(&format!(
        "$O metrics one | grep 'replica-holds-space.* 1$'; $O snapshot release one {base}"
    ));
    fill(&site.volume);
    site.fails("$O snapshot auto one", "the replica \"old\" holds 9");
    site.sh(&format!(
        "$O status one | grep 'oldest that is not for the replica \"old\" or \"new\"'
        ls two/.snapshots/{base}/large"
    ));
    site.finish();
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn update_ends_the_warning() {
    let Some(site) = site() else { return };
    site.sh("head -c 90M /dev/zero >one/large");
    sync(&site, "main");
    site.sh("rm one/large; sync one");
    await_held(&site, "volume", 90);
    assert_eq!(warnings(&site).len(), 1);
    sync(&site, "main");
    await_held(&site, "volume", 0);
    assert_eq!(warnings(&site), [""; 0]);
    site.finish();
}

#[test]
fn unit_verifies_after_each_update_and_fails_with_either_command() {
    let unit = include_str!("../../../../xtask/packaging/outrider-replica@.service");
    let unit = unit.replace("\\\n", " ").replace("$$", "$").replace("/usr/bin/outrider", "./fake");
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let fake = "printf '%s,' \"$@\"; [ $2 = sync ] && exit $SYNC; exit $VERIFY";
    std::fs::write(dir.path().join("fake"), fake).unwrap();
    for (sync, verify, status) in
        [(0, 0, 0), (4, 0, 4), (0, 8, 8), (4, 4, 4), (1, 8, 1), (0, 1, 0), (0, 4, 4)]
    {
        let script = format!(
            "chmod +x fake; export REPLICA='a b' SOURCE='ssh h' OPTIONS='--rate 1M' HISTORY='c d'
            SYNC={sync} VERIFY={verify} {start} && echo 0 || echo $?"
        );
        let second = "replica,verify,a b,--fix,--for,1m,--,ssh,h,";
        let expected =
            format!("replica,sync,--rate,1M,--history=c d,a b,--,ssh,h,{second}{status}\n");
        assert_eq!(sh(dir.path(), &script), expected);
    }
}
