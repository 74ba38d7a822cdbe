//! Tests of a session that an older program takes over in a reload.

use super::greeting::{admit_nine, greet, with_nodes};
use super::raw::{NOW, drain_server};
use super::world::{client_config, cluster};
use crate::format::ClientId;
use crate::format::wire::Kind;
use crate::format::wire::greeting::FEATURE_ACTIVITY;
use crate::format::wire::message::{ActivityQuery, ServerRequest};
use crate::net::{Cluster, Incoming};
use outrider_hal::StreamId;
use zerocopy::FromZeros;

#[test]
fn request_in_flight_is_withdrawn_only_if_the_successor_does_not_know_it() {
    let query = ServerRequest::ReportActivity(ActivityQuery::new_zeroed());
    let sent = [query, ServerRequest::Recall];
    for (lacks, expected) in [(0, &sent[..]), (FEATURE_ACTIVITY, &sent[1..])] {
        let later = Cluster { features: cluster().features & !lacks, ..cluster() };
        let configs = [cluster(), later].map(|cluster| client_config(cluster, 1));
        with_nodes(cluster(), configs, |server, [first, successor]| {
            greet(server, first, StreamId(1), admit_nine);
            first.save(&mut |record| successor.restore(&record).unwrap());
            let session = server.find(ClientId(9)).unwrap();
            for request in &sent {
                server.request(session, request).unwrap();
            }
            drain_server(server, StreamId(1));
            greet(server, successor, StreamId(2), admit_nine);
            for request in expected {
                assert_eq!(successor.head(), Some(Incoming::Request(*request)));
                assert!(successor.take(NOW).is_some());
            }
            assert!(successor.is_up() && successor.head().is_none());
            assert_eq!(server.can_request(session, Kind::ReportActivity).is_ok(), lacks != 0);
        });
    }
}
