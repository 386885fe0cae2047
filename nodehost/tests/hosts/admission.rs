//! Admission control on a real host.

use longboat::*;
use std::collections::VecDeque;
use std::time::Duration;
use testkit::*;

/// More requests than a host admits unconditionally, and far fewer than a group's queue holds.
const IN_FLIGHT: usize = 2_000;

#[test]
fn an_overloaded_replica_refuses_requests_and_finishes_those_it_accepted() {
    let hosts = Hosts::start(1, |host| host.options.admission.backlog_ms_max = 50);
    hosts.probe(1).delay(Call::Apply, Duration::from_millis(1));
    let group = start_alone(&hosts[1], 1, Sum::probed(hosts.probe(1)));
    let (mut pending, mut accepted) = (VecDeque::new(), 0);
    let refusal = loop {
        assert!(accepted < 10 * IN_FLIGHT as u64, "nothing was refused");
        match group.propose(1, TIMEOUT) {
            Ok(proposal) => pending.push_back(proposal),
            Err(error) => break error,
        }
        accepted += 1;
        if pending.len() == IN_FLIGHT {
            pending.pop_front().unwrap().wait().unwrap();
        }
    };
    assert_eq!(refusal, RequestError::Busy);
    assert_eq!(pending.into_iter().map(|proposal| proposal.wait().unwrap()).max(), Some(accepted));
    assert_eq!(read(&group), accepted);
}
