//! The `kvctl` binary: the operator's tool, purely a client of the HTTP API.

#[global_allocator]
static ALLOCATOR: allocator::ToolAllocator = allocator::Allocator;

fn main() -> std::process::ExitCode {
    kvctl::main()
}
