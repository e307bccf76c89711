//! `knot space cp`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use serde_json::json;

use super::fixture::{Space, World, noise, spawn, template};

pub(super) fn files_are_copied_both_ways(World { ann, web, .. }: &mut World) {
    let (home, data, long) = (ann.home.clone(), noise(3 << 20), "ü".repeat(100));
    fs::create_dir_all(home.join("tree/empty")).unwrap();
    fs::write(home.join("tree").join(&long), &data).unwrap();
    fs::write(home.join("tree/run"), "#!/bin/sh\necho ran\n").unwrap();
    fs::set_permissions(home.join("tree/run"), fs::Permissions::from_mode(0o750)).unwrap();
    symlink("/etc/./passwd", home.join("tree/link")).unwrap();
    let cp = |from: &str, to: &str| ann.knot(&["cp", from, to]);
    cp("tree", "web:/home").expect(0);
    cp("tree/run", "web:/home/renamed").expect(0);
    assert_eq!(ann.sh("web", "/home/tree/run; /home/renamed; ln /home/tree/run /home/tree/same"), "ran\nran\n");

    ann.sh("web", "cd /home; ln -s tree/empty down; ln -s down/../run crooked; echo other > run");
    cp("web:/home/crooked", "followed").expect(0);
    assert_eq!(fs::read(home.join("followed")).unwrap(), fs::read(home.join("tree/run")).unwrap());
    ann.sh("web", "ln -s /home /linked");

    let sleeper = ann.sleeper("web", "998");
    ann.client.post(&web.path("/stop"), &json!({})).expect(200);
    web.wait_until(ann, "stopped");
    sleeper.expect_error(6, "the space was stopped");
    ann.knot(&["exec", "web", "--", "true"]).expect_error(6, "the space is not running");
    assert!(ann.knot(&["logs", "web"]).expect(0).starts_with("one\n"));
    fs::write(home.join("note"), "while stopped").unwrap();
    cp("note", "web:/home/tree/").expect(0);
    cp("note", "web:/tmp").expect_error(1, "the next start discards");
    cp("web:/home/tree", "copy").expect(0);
    let copy = home.join("copy");
    assert!(fs::read(copy.join(&long)).unwrap() == data && copy.join("empty").is_dir());
    assert_eq!(fs::read_link(copy.join("link")).unwrap().as_os_str(), "/etc/./passwd");
    assert_eq!(fs::metadata(copy.join("same")).unwrap().permissions().mode() & 0o700, 0o700);
    cp("web:/home/renamed", "copy/empty").expect(0);
    assert!(copy.join("empty/renamed").is_file());

    cp("web:/home", "volume").expect(0);
    assert_eq!(fs::read(home.join("volume/tree/same")).unwrap(), fs::read(home.join("tree/run")).unwrap());
    cp("web:/linked", "none").expect_error(1, "/linked is a symbolic link");
    cp("web:/home/crooked", "none").expect_error(1, "/home/crooked is a symbolic link");
    cp("tree", "web:/").expect_error(1, "lacks the volume at /home");
    cp("web:/home/none", "none").expect_error(5, "no file or folder /home/none");
    cp("note", "web:/none/note").expect_error(5, "no file or folder /none/");
    cp("none", "web:/home").expect_error(1, "cannot copy none");
    cp("web:/home/tree", "note").expect_error(1, "cannot copy to note");
    cp("web:/home/tree/empty/../run", "above").expect(0);
    cp("web:/home/down/../run", "above").expect_error(1, "/home/down is a symbolic link");
    cp("note", "other").expect_error(2, "exactly one of the two paths");
    web.start(ann, None);
    assert_eq!(ann.sh("web", "cat /home/tree/note"), "while stopped");
}

pub(super) fn a_final_dot_copies_the_contents_of_a_folder(World { ann, .. }: &mut World) {
    let prepare = "mkdir www fetched; echo new > www/index; chmod 666 www/index; touch -d 1969-12-01 www/index";
    spawn(ann.command("sh").args(["-c", prepare])).expect(0);
    ann.sh("web", "mkdir -m 710 /tmp/served; echo old > /tmp/served/index");
    ann.knot(&["cp", "www/.", "web:/tmp/served"]).expect(0);
    assert_eq!(ann.sh("web", "cd /tmp/served; cat *; stat -c %a ."), "new\n710\n");
    ann.knot(&["cp", "web:/tmp/served/.", "fetched"]).expect(0);
    assert_eq!(fs::metadata(ann.home.join("fetched/index")).unwrap().permissions().mode() & 0o777, 0o666);
}

pub(super) fn a_read_only_mount_stays_unchanged(World { ann, servers, job, .. }: &mut World) {
    let shared = ann.home.join("shared");
    fs::create_dir(&shared).unwrap();
    fs::write(ann.home.join("tool"), "new").unwrap();
    let (image, command) = (&job["image"], &job["command"]);
    let text =
        format!("image: {image}\ncommand: {command}\nnetwork: none\nvolumes: ['{}:/shared:ro']", shared.display());
    let template_id = template(&servers[0].client(), "sharing", job, &json!({"job": text, "volumes": ""}));
    let space = Space::create(ann, "sharing", &template_id, &json!({}));
    space.start(ann, Some("n1"));
    ann.knot(&["cp", "tool", "sharing:/shared"]).expect_error(1, "read-only");
    ann.client.post(&space.path("/stop"), &json!({})).expect(200);
    space.wait_until(ann, "stopped");
    ann.knot(&["cp", "tool", "sharing:/shared/tool"]).expect_error(1, "read-only");
    assert_eq!(fs::read_dir(shared).unwrap().count(), 0);
}

/// Podman reads paths as patterns, and describes them in another base64 alphabet than Docker.
pub(super) fn any_name_is_copied(World { ann, .. }: &mut World) {
    ann.sh("web", "mkdir /tmp/d; echo other | tee /tmp/d/d > '/tmp/d/[id]'; ln -s '[id]' /tmp/linked");
    for name in ["???~~~", "日本語のフォルダ", "-a b&c", "[id]", r"back\slash"] {
        ann.knot(&["exec", "web", "--", "sh", "-c", r#"mkdir "/tmp/$0" && echo in > "/tmp/$0/$0""#, name]).expect(0);
        ann.knot(&["cp", &format!("ann/web:/tmp/{name}"), "."]).expect(0);
        assert_eq!(fs::read_to_string(ann.home.join(name).join(name)).unwrap(), "in\n");
        ann.knot(&["cp", "--", &format!("./{name}/{name}"), &format!("web:/tmp/{name}/again")]).expect(0);
        for file in [name, "again"] {
            ann.knot(&["cp", &format!("web:/tmp/{name}/{file}"), "single"]).expect(0);
            assert_eq!(fs::read_to_string(ann.home.join("single")).unwrap(), "in\n", "{name}");
        }
    }
    ann.knot(&["cp", "web:/tmp/linked", "."]).expect(0);
    assert_eq!(fs::read_to_string(ann.home.join("linked/again")).unwrap(), "in\n");
}

/// Podman would end the archive at the first file that grows or disappears, and report success.
pub(super) fn a_changing_folder_is_copied_whole_or_fails(World { ann, web, .. }: &mut World) {
    ann.sh("web", "mkdir /tmp/live; cd /tmp/live; head -c 9000000 /dev/zero > a.log; touch b c d");
    let writer = ann.knot(&["exec", "web", "--", "sh", "-c", "echo begun; while :; do echo >> /tmp/live/a.log; done"]);
    writer.wait_for("begun");
    ann.knot(&["cp", "web:/tmp/live", "live"]).expect(0);
    assert_eq!(fs::read_dir(ann.home.join("live")).unwrap().count(), 4);
    drop(writer);

    // The copy stalls inside the first file, and the others are deleted meanwhile.
    ann.sh("web", "cd /tmp/live; rm *; for name in a b c; do truncate -s 100M $name; done");
    let (mut socket, _) = ann.open(web, &json!({"type": "download", "path": "/tmp/live"}));
    while !socket.0.read().unwrap().is_binary() {}
    ann.sh("web", "rm /tmp/live/*");
    let last = socket.event();
    assert!(last["message"].as_str().is_some_and(|it| it.contains("the copy may be incomplete")), "{last}");
}
