//! The `kvctl` binary: the operator's tool, purely a client of the HTTP API.

fn main() -> std::process::ExitCode {
    kvctl::main()
}
