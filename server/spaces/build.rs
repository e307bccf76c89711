//! Compiles the relay in `relay/` into a static Linux program for each architecture that the toolchain allows, and
//! lists the programs in `relays.rs`. `docs/decisions/relay-in-the-container.md` has the reasons.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The architectures on which containers commonly run.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];
const CODE_OPTIONS: [&str; 6] =
    ["opt-level=s", "lto", "codegen-units=1", "panic=abort", "strip=symbols", "target-feature=+crt-static"];

fn main() {
    println!("cargo::rerun-if-changed=relay");
    let folder = PathBuf::from(variable("OUT_DIR"));
    let own = variable("CARGO_CFG_TARGET_ARCH");

    // The server tries the programs in this order.
    let others = ARCHITECTURES.into_iter().filter(|architecture| *architecture != own);
    let mut list = String::new();
    for architecture in std::iter::once(own.as_str()).chain(others) {
        let program = folder.join(format!("relay-{architecture}"));
        match build(architecture, architecture == own, &program) {
            Ok(()) => {
                let _ = write!(
                    list,
                    "RelayBuild {{ architecture: {architecture:?}, bytes: include_bytes!({program:?}) }},"
                );
            }
            Err(why) if architecture == own => println!(
                "cargo::warning=without root, this server will reach no port of a space ({why}); \
                 run `rustup target add {own}-unknown-linux-musl` and `cargo clean -p knot-spaces`"
            ),
            Err(_) => {}
        }
    }
    fs::write(folder.join("relays.rs"), format!("&[{list}]")).expect("OUT_DIR is writable");
}

/// Prefers musl, whose target brings its own C library and needs no C toolchain. Otherwise uses the server's target.
fn build(architecture: &str, is_own: bool, program: &Path) -> Result<(), String> {
    let with_musl = compile(&format!("{architecture}-unknown-linux-musl"), Some("rust-lld"), program);
    if with_musl.is_ok() || !is_own || variable("CARGO_CFG_TARGET_OS") != "linux" {
        return with_musl;
    }
    compile(&variable("TARGET"), env::var("RUSTC_LINKER").ok().as_deref(), program)
}

/// The error is the compiler's first.
fn compile(target: &str, linker: Option<&str>, program: &Path) -> Result<(), String> {
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args(["relay/main.rs", "--crate-name=knot_relay", "--edition=2024", "--target", target, "-o"]).arg(program);
    rustc.args(CODE_OPTIONS.map(|option| format!("-C{option}")));
    rustc.args(linker.map(|linker| format!("-Clinker={linker}")));
    // This allows the relay, and no other crate, its one unstable call: `TcpStream::set_linger`.
    rustc.env("RUSTC_BOOTSTRAP", "knot_relay");

    let output = rustc.output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    let messages = String::from_utf8_lossy(&output.stderr);
    Err(messages.lines().find(|line| line.starts_with("error")).unwrap_or("rustc has failed").to_owned())
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("Cargo sets {name}"))
}
