//! The controller's use of the API server.

use crate::node::Node;
use crate::provisioner::{CLAIM, VOLUME, request, start, warned};
use outrider_cluster::process::until;

#[test]
fn repeated_failure_is_one_event_and_certificates_are_read_again() {
    Node::test(|node| {
        let api = start(node, &request("1Ti"));
        for _ in 0..3 {
            node.controller.process.expect_line("the volume has");
        }
        assert_eq!(warned(&api, "the volume has"), ["files"]);
        node.sh("printf -- '-----%s CERTIFICATE-----\\n?\\n' BEGIN END >ca.crt");
        node.controller.process.expect_line("certificate");
    });
}

#[test]
fn watch_resumes_and_starts_over_after_an_error() {
    Node::test(|node| {
        let api = start(node, &request("1Ti"));
        let count = |part| api.store().requests.iter().filter(|it| it.contains(part)).count();
        until("a second watch", || (count("claims?watch") > 1).then_some(()));
        assert_eq!(count("claims?limit"), 1);
        api.store().failure = Some(410);
        until("a second list", || (count("claims?limit") > 1).then_some(()));
        let mut claim = api.get(CLAIM).unwrap();
        (claim["metadata"]["uid"], claim["spec"]["resources"]) =
            ("8".into(), request("1Mi")["resources"].take());
        api.apply(&CLAIM.replace("files", "second"), &claim);
        api.store().failure = None;
        until("a volume", || api.get(&VOLUME.replace("pvc-7", "pvc-8")));
    });
}
