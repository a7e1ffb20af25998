//! The ringkv storage node. `kvnode --help` lists its settings and exit codes.

#[global_allocator]
static ALLOCATOR: allocator::NodeAllocator = allocator::Allocator;

fn main() {
    kvnode::program::run()
}
