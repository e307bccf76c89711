//! `relay.sh` with each of its programs, against a service on this machine's loopback address.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use support::skip;
use tempfile::TempDir;

const RELAY: &str = include_str!("../../../server/spaces/src/inside/relay.sh");
/// The programs of three images.
const IMAGES: [&[&str]; 3] = [&["perl"], &["bash", "dd", "sleep", "readlink", "grep"], &["busybox"]];

/// A folder for `PATH` with these programs only. `None` if this machine lacks one.
fn image(programs: &[&str]) -> Option<TempDir> {
    let (folder, path) = (TempDir::new().unwrap(), std::env::var_os("PATH")?);
    for program in programs {
        let Some(found) = std::env::split_paths(&path).map(|it| it.join(program)).find(|it| it.is_file()) else {
            skip("a relay", &[program], "the program is not installed");
            return None;
        };
        symlink(found, folder.path().join(program)).unwrap();
    }
    Some(folder)
}

fn relay(image: &TempDir, port: u16, half_close: &str) -> Child {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", RELAY, "sh", &port.to_string(), half_close]).env("PATH", image.path());
    std::fs::write(image.path().join("profile"), "echo noise").unwrap();
    command.env("BASH_ENV", image.path().join("profile"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Runs `check` with the name of each relay, its process, and the service's end of the connection.
fn with_each_relay(mut check: impl FnMut(&str, Child, TcpStream)) {
    for (name, image) in IMAGES.iter().filter_map(|programs| Some((programs[0], image(programs)?))) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let process = relay(&image, listener.local_addr().unwrap().port(), "");
        check(name, process, listener.accept().unwrap().0);
    }
}

fn output_of(process: &mut Child) -> String {
    std::io::read_to_string(process.stdout.take().unwrap()).unwrap()
}

#[test]
fn the_output_ends_when_the_service_closes() {
    with_each_relay(|name, mut process, mut service| {
        let mut input = process.stdin.take().unwrap();
        input.write_all(b"?").unwrap();
        service.read_exact(&mut [0]).unwrap();
        service.write_all(b"whole").unwrap();
        drop(service);
        assert!(process.wait().unwrap().success(), "{name}");
        assert_eq!(output_of(&mut process), "whole", "{name}");
    });
}

#[test]
fn each_message_of_a_dialogue_arrives_at_once() {
    with_each_relay(|name, mut process, service| {
        let (mut input, mut output) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        // This ends the relay if a message is stuck, so that the test fails instead of hanging.
        service.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        thread::spawn(move || std::io::copy(&mut &service, &mut &service));
        for byte in 0..20 {
            let mut echoed = [0];
            input.write_all(&[byte]).unwrap();
            thread::sleep(Duration::from_millis(10));
            output.read_exact(&mut echoed).unwrap();
            assert_eq!(echoed, [byte], "{name}");
        }
        drop(input);
        // Only perl passes the end of the input on. The others cut the silent connection.
        assert_eq!(process.wait().unwrap().success(), name == "perl");
    });
}

#[test]
fn a_response_after_the_end_of_the_input_arrives() {
    with_each_relay(|name, mut process, mut service| {
        process.stdin.take().unwrap().write_all(b"?").unwrap();
        service.read_exact(&mut [0]).unwrap();
        if name == "perl" {
            assert_eq!(service.read(&mut [0]).unwrap(), 0);
        }
        service.write_all(b"whole").unwrap();
        drop(service);
        assert_eq!((output_of(&mut process).as_str(), process.wait().unwrap().success()), ("whole", true), "{name}");
    });
}

#[test]
fn perl_goes_on_sending_after_the_service_has_ended_its_output() {
    let Some(image) = image(&["perl"]) else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut process = relay(&image, listener.local_addr().unwrap().port(), "half-close");
    let (mut service, mut announcement) = (listener.accept().unwrap().0, vec![0; 8]);
    service.write_all(b"hi").unwrap();
    service.shutdown(std::net::Shutdown::Write).unwrap();
    process.stderr.as_mut().unwrap().read_exact(&mut announcement).unwrap();
    process.stdin.take().unwrap().write_all(b"late").unwrap();
    assert!(process.wait().unwrap().success());
    assert_eq!(std::io::read_to_string(service).unwrap(), "late");
    assert_eq!(announcement, b"ended 2\n");
    assert_eq!(output_of(&mut process), "hi");
}

#[test]
fn a_reset_is_a_failure_even_during_an_upload() {
    let mut uploads = Vec::new();
    for bytes in [1, 32 << 20].repeat(5) {
        with_each_relay(|name, mut process, service| {
            let mut input = process.stdin.take().unwrap();
            uploads.push(thread::spawn(move || (input.write_all(&vec![0; bytes]), input)));
            service.peek(&mut [0]).unwrap();
            // Closing with unread input resets the connection.
            drop(service);
            assert!(!process.wait().unwrap().success(), "{name}, {bytes} bytes");
        });
    }

    // The `sleep` of a relay keeps its input open for seconds, so these waits overlap.
    for upload in uploads {
        drop(upload.join().unwrap());
    }
}

#[test]
fn a_closed_port_is_named() {
    // A bound socket that does not listen keeps other tests off the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = socket.local_addr().unwrap().port();
    for image in IMAGES.iter().filter_map(|programs| image(programs)) {
        let output = relay(&image, port, "").wait_with_output().unwrap();
        assert!(!output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stderr), format!("nothing listens on port {port} in the space\n"));
    }
}
