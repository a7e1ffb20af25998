//! The ringkv storage node. `kvnode --help` lists its settings and exit codes.

#[global_allocator]
static ALLOCATOR: kvnode::runtime::allocator::Allocator = kvnode::runtime::allocator::Allocator;

fn main() {
    kvnode::program::run()
}
