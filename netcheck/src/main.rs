fn main() -> std::process::ExitCode {
    knot_netcheck::standalone::main()
}
