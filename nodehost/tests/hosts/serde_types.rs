//! Serde for IDs, membership, client sessions and status.

use longboat::bytes::BytesMut;
use longboat::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json, to_value};
use std::fmt::Debug;
use testkit::*;

/// Checks that `value` survives JSON and postcard, and returns its JSON.
fn round_trip<T: Serialize + DeserializeOwned + Debug + Send + 'static>(value: T) -> Value {
    let (expected, text) = (format!("{value:?}"), serde_json::to_string(&value).unwrap());
    assert_eq!(format!("{:?}", serde_json::from_str::<T>(&text).unwrap()), expected);
    let mut bytes = BytesMut::new();
    Postcard(value).encode(&mut bytes);
    assert_eq!(format!("{:?}", Postcard::<T>::decode(Payload::borrowed(&bytes)).unwrap().0), expected);
    serde_json::from_str(&text).unwrap()
}

fn refusal<T: DeserializeOwned + Debug>(value: Value) -> String {
    from_value::<T>(value).expect_err("it breaks an invariant").to_string()
}

#[test]
fn ids_are_numbers_and_a_store_id_is_a_string() {
    let ids = (GroupId(1), ReplicaId(2), HostId(3), Term(4), Index(5), GroupEpoch(6), SessionId(7));
    assert_eq!(round_trip(ids), json!([1, 2, 3, 4, 5, 6, 7]));
    assert_eq!(round_trip(StoreId(u128::MAX)), json!(u128::MAX.to_string()));
    assert!(refusal::<StoreId>(json!("0x1")).contains("decimal store ID"));
}

#[test]
fn the_status_of_a_running_host_round_trips() {
    let cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    cluster.put(leader, 1, 5);
    let (host, group) = (cluster.host(leader), cluster.group(leader, 1));
    assert_eq!(round_trip(host.info())["store"], json!(host.info().store.to_string()));
    assert_eq!(round_trip(group.info())["group"], json!(1));
    assert_eq!(round_trip(host.replicas())[0]["machine"], json!("exclusive"));
    assert_eq!(round_trip(group.members())[0], json!({"replica": 1, "kind": "voter", "host": 1}));
    assert_eq!(round_trip((*group.membership()).clone())["voters"], json!([1, 2, 3]));
}

#[test]
fn a_membership_that_breaks_an_invariant_is_refused() {
    let member = |id| (ReplicaId(id), Member { host: HostId(id), store: StoreId(9) });
    let mut joint = Membership::from_voters([1, 2, 3, 4].map(member));
    joint.voters = [1, 2].map(ReplicaId).into();
    joint.outgoing = [1, 3].map(ReplicaId).into();
    joint.learners_next = [ReplicaId(3)].into();
    joint.learners = [ReplicaId(4)].into();
    joint.promotions = [(ReplicaId(4), Some(ReplicaId(1)))].into();
    let valid = round_trip(joint);
    round_trip(Membership::default());
    for (field, value) in [
        ("voters", json!([])),
        ("voters", json!([0, 1, 2])),
        ("learners", json!([1, 4])),
        ("learners_next", json!([2])),
        ("witnesses", json!([4])),
        ("removed", json!([1])),
        ("promotions", json!({"1": null})),
        ("hosts", json!({"9": {"host": 9, "store": "0"}})),
    ] {
        let mut invalid = valid.clone();
        invalid[field] = value;
        assert!(refusal::<Membership>(invalid).contains("invalid membership"), "{field}");
    }
}

#[test]
fn initial_members_are_a_list_without_duplicates() {
    let members = InitialMembers::voters([(ReplicaId(1), HostId(4))])
        .and_witness(ReplicaId(2), HostId(5))
        .and_non_voting(ReplicaId(3), HostId(6));
    let entry = |replica, kind, host| json!({"replica": replica, "kind": kind, "host": host});
    assert_eq!(round_trip(members), json!([entry(1, "voter", 4), entry(2, "witness", 5), entry(3, "non_voting", 6)]));
    for (second, problem) in
        [(entry(1, "non_voting", 5), "twice"), (entry(2, "voter", 4), "both on host 4"), (entry(0, "voter", 5), "zero")]
    {
        assert!(refusal::<InitialMembers>(json!([entry(1, "voter", 4), second])).contains(problem), "{problem}");
    }
}

#[test]
fn a_client_session_resumes_where_it_was() {
    let mut session = ClientSession::new(SessionId(9));
    let open: Vec<Series> = std::iter::from_fn(|| session.begin()).collect();
    open[1..63].iter().for_each(|series| session.end(*series));
    let mut resumed: ClientSession = from_value(round_trip(session)).unwrap();
    assert_eq!((resumed.outstanding(), resumed.begin()), (vec![open[0], open[63]], None));
    resumed.end(open[0]);
    assert_eq!(round_trip(resumed.begin().unwrap()), json!(65));
    // A number that the session never assigned.
    resumed.end(from_value(json!(66)).unwrap());
    assert_eq!(to_value(&resumed).unwrap(), json!({"id": 9, "next": 66, "responded_to": 63, "arrived": []}));

    let mut noop = ClientSession::noop();
    (0..100).for_each(|_| assert!(noop.begin().is_some()));
    assert_eq!(noop.outstanding(), []);
    round_trip(noop);
}

#[test]
fn a_client_session_that_breaks_an_invariant_is_refused() {
    for (id, next, responded_to, arrived) in [
        (9, 0, 0, vec![]),
        (9, 5, 5, vec![]),
        (9, 66, 0, vec![]),
        (9, u64::MAX, u64::MAX - 1, vec![]),
        (9, 5, 1, vec![2]),
        (9, 5, 1, vec![5]),
        (0, 5, 1, vec![]),
    ] {
        let session = json!({"id": id, "next": next, "responded_to": responded_to, "arrived": arrived});
        assert!(refusal::<ClientSession>(session.clone()).contains("invalid client session"), "{session}");
    }
    assert!(refusal::<Series>(json!(0)).contains("from 1"));
}
