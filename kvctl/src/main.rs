//! The `kvctl` binary: the operator's tool, purely a client of the HTTP API.

// The system allocator returns a backup's large buffers to the kernel, and faults them in again.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    kvctl::main()
}
