//! The command line decodes the responses of today's and later servers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use serde_json::{Value, json};
use steps::responses::{Operator, READS, READS_SINCE_4847FD2, run_commands};

#[test]
fn commands_read_todays_server() {
    run_commands(None, &[READS, READS_SINCE_4847FD2]);
}

/// Gives the responses in order, one for each connection.
fn later_server(responses: &[&Value]) -> Operator {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let operator = Operator::at(format!("http://{}", listener.local_addr().unwrap()));
    let responses: Vec<String> = responses.iter().map(ToString::to_string).collect();
    std::thread::spawn(move || {
        for body in responses {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let head = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let lengths = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let length = lengths.last().unwrap_or(0);
            stream.read_exact(&mut vec![0; length]).unwrap();
            write!(stream.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    operator
}

#[test]
fn unknown_fields_and_states_of_members_are_tolerated_and_printed() {
    let members = json!({
        "data": [{"id": "2", "name": "n2", "status": "draining", "rack": 7}],
        "stalled": [{"id": "2", "name": "n2", "reason": "throttled"}],
        "quorum": true,
    });
    let status = json!({"name": "n1", "history": {"archived": 3}, "members": {"draining": 1}});
    let operator = later_server(&[&members, &members, &status, &members]);
    operator.expect("cluster members", "draining");
    assert_eq!(operator.json("cluster members"), members);
    let (code, output) = operator.try_run("status");
    assert!(code == 1 && output.starts_with("problem: n2 is alive, but replication with it is stalled\n"), "{output}");
}

#[test]
fn an_element_of_a_list_keeps_its_unknown_fields() {
    let space = json!({"space_id": "1", "name": "site", "state": "hibernating", "gpus": 2});
    let user = json!({"user_id": "1", "username": "ann", "pronouns": "she"});
    let (spaces, users) = (json!({"spaces": [space]}), json!({"users": [user]}));
    let operator = later_server(&[&spaces, &spaces, &users]);
    operator.expect("space list", "hibernating");
    assert_eq!(operator.json("space show site"), space);
    assert_eq!(operator.json("user show ann"), user);
}

#[test]
fn a_response_of_the_wrong_type_is_an_error() {
    let (code, output) = later_server(&[&json!({"data": "none"})]).try_run("cluster members");
    assert!(code == 1 && output.contains("does not answer like a knot server"), "{output}");
}

#[test]
fn the_status_has_its_released_names_beside_the_new_ones() {
    let operator = later_server(&[&json!({"disk_full": true}), &json!({"data": []})]);
    let status: Value = serde_json::from_str(&operator.try_run("status --json").1).unwrap();
    assert_eq!([&status["healthy"], &status["well"]], [false; 2]);
    let finding = &status["findings"][0];
    assert_eq!([&finding["message"], &finding["says"]], ["the disk is full: this server rejects writes"; 2]);
}

#[test]
fn a_network_check_with_an_unknown_cause_is_shown() {
    let problem = json!({"cause": "cable_cut", "servers": [], "summary": "a cable is cut", "evidence": [], "remedy": "splice it"});
    let report = json!({"format": 1, "verdict": "degraded", "pairs": [], "problems": [problem], "hops": 3});
    let operator = later_server(&[&report, &report]);
    let (code, output) = operator.try_run("netcheck");
    assert!(code == 1 && output.starts_with("problem: a cable is cut\nnext: splice it\n"), "{output}");
    assert_eq!(operator.try_run("netcheck --json"), (1, format!("{report}\n")));
}
