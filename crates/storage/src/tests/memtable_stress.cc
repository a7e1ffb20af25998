// Uses the memtable from several threads, as RocksDB does. scripts/sanitizers builds and runs this test.
//
// Writers insert in write groups, and a group's sequence numbers become visible when all its writers have finished.
// Readers run throughout. Any further synchronization would hide races from TSan, so other shared state is relaxed.

#include <atomic>
#include <barrier>
#include <cstdio>
#include <cstdlib>
#include <random>
#include <thread>
#include <vector>

#include "db/dbformat.h"
#include "db/lookup_key.h"
#include "memory/arena.h"
#include "rocksdb/memtablerep.h"
#include "rocksdb/options.h"

// As in RocksDB's db/c.cc.
struct rocksdb_options_t {
  rocksdb::Options rep;
};

extern "C" void ringkv_options_set_memtable(rocksdb_options_t* options, size_t batch, size_t buckets);

// RocksDB's headers need NDEBUG, which disables assert.
#define CHECK(condition) \
  ((condition) ? void() : (std::fprintf(stderr, "%s:%d: failed: %s\n", __FILE__, __LINE__, #condition), std::abort()))

namespace {

using namespace rocksdb;
constexpr auto kRelaxed = std::memory_order_relaxed;

// A write group has several versions of each key, and spans several background merges.
constexpr uint64_t kKeys = 101, kBatch = 32, kGroupEntries = 256, kEntries = 16 * kGroupEntries;
// Few enough that keys collide.
constexpr size_t kBuckets = 7;
constexpr int kRounds = 5;

// The key that a sequence number writes: from empty to longer than the prefix that the queue sorts by.
std::string KeyAt(uint64_t sequence) {
  uint64_t index = sequence % kKeys;
  return index == 0 ? "" : std::string(index % 40, 'k') + char(index);
}

uint64_t SequenceOf(const char* entry) { return ExtractInternalKeyFooter(GetLengthPrefixedSlice(entry)) >> 8; }

// Gives each entry its own heap block. RocksDB's arena hides overflows between entries from ASan.
struct HeapAllocator : Allocator {
  char* Allocate(size_t bytes) override {
    CHECK(!is_read_only.load(kRelaxed));
    return (blocks.at(count.fetch_add(1, kRelaxed)) = std::make_unique_for_overwrite<char[]>(bytes)).get();
  }
  char* AllocateAligned(size_t bytes, size_t, Logger*) override { return Allocate(bytes); }
  size_t BlockSize() const override { return 0; }

  std::vector<std::unique_ptr<char[]>> blocks{3 * kEntries};
  std::atomic<size_t> count;
  std::atomic<bool> is_read_only;
};

struct EntryComparator : MemTableRep::KeyComparator {
  int operator()(const char* one, const char* other) const override { return (*this)(one, decode_key(other)); }
  int operator()(const char* one, const Slice& other) const override {
    if (throws) throw std::bad_alloc();
    return keys.Compare(decode_key(one), other);
  }

  InternalKeyComparator keys{BytewiseComparator()};
  bool throws = false;
};

struct Table {
  explicit Table(size_t buckets) {
    rocksdb_options_t options;
    ringkv_options_set_memtable(&options, kBatch, buckets);
    rep.reset(options.rep.memtable_factory->CreateMemTableRep(compare, &allocator, nullptr, nullptr));
  }

  void Put(uint64_t sequence, bool is_concurrent) {
    std::string encoded;
    PutLengthPrefixedSlice(&encoded, InternalKey(KeyAt(sequence), sequence, kTypeValue).Encode());
    PutLengthPrefixedSlice(&encoded, "");
    char* entry;
    KeyHandle handle = rep->Allocate(encoded.size(), &entry);
    encoded.copy(entry, encoded.size());
    CHECK(is_concurrent ? rep->InsertKeyConcurrently(handle) : rep->InsertKey(handle));
  }

  // Writes the sequence numbers from 1 to kEntries. Without `has_many_writers`, there is one writer at a time.
  void Fill(int writers) {
    std::barrier group(writers, [this]() noexcept { visible.fetch_add(kGroupEntries, std::memory_order_release); });
    std::vector<std::jthread> threads;
    for (int writer = 0; writer < writers; writer++) {
      threads.emplace_back([&, writer] {
        for (uint64_t base = 0; base < kEntries; base += kGroupEntries) {
          // A group with only one writer uses the plain insert, even with `has_many_writers`.
          int members = base / kGroupEntries % 4 == 3 ? 1 : writers;
          for (uint64_t at = writer; writer < members && at < kGroupEntries; at += members) {
            Put(base + at + 1, members > 1);
            // Interleaves the threads on a machine with few cores.
            if (at % 17 == 0) std::this_thread::yield();
          }
          group.arrive_and_wait();
        }
      });
    }
  }

  // In the order of RocksDB's MemTable, which destroys the representation first.
  EntryComparator compare;
  HeapAllocator allocator;
  std::unique_ptr<MemTableRep> rep;
  std::atomic<uint64_t> visible;
};

// A get finds every version of its key in the snapshot, newest first.
void CheckGet(Table& table, uint64_t snapshot, uint64_t random) {
  int64_t expected = int64_t(snapshot) - int64_t(random % kKeys);
  table.rep->Get(LookupKey(KeyAt(expected + kKeys), snapshot), &expected, [](void* state, const char* entry) {
    int64_t& expected = *static_cast<int64_t*>(state);
    if (expected <= 0) return false;
    CHECK(int64_t(SequenceOf(entry)) == expected);
    expected -= kKeys;
    return true;
  });
  CHECK(expected <= 0);
}

// A scan in either direction finds every entry of the snapshot, in order.
void CheckScan(Table& table, uint64_t snapshot, uint64_t random) {
  bool is_forward = random % 2 == 0;
  Arena arena;
  ScopedArenaPtr<MemTableRep::Iterator> rows(table.rep->GetIterator(&arena));
  uint64_t found = 0;
  const char* previous = nullptr;
  for (is_forward ? rows->SeekToFirst() : rows->SeekToLast(); rows->Valid(); is_forward ? rows->Next() : rows->Prev()) {
    CHECK(previous == nullptr || table.compare(previous, rows->key()) * (is_forward ? 1 : -1) < 0);
    previous = rows->key();
    found += SequenceOf(previous) <= snapshot;
  }
  CHECK(found == snapshot);
}

// An iterator returns to the entry that it sought after a change of direction.
void CheckSeek(Table& table, uint64_t snapshot, uint64_t random) {
  if (snapshot == 0) return;
  uint64_t sequence = 1 + random % snapshot;
  InternalKey key(KeyAt(sequence), sequence, kTypeValue);
  std::unique_ptr<MemTableRep::Iterator> rows(table.rep->GetIterator());
  random % 2 == 0 ? rows->Seek(key.Encode(), nullptr) : rows->SeekForPrev(key.Encode(), nullptr);
  CHECK(rows->Valid() && SequenceOf(rows->key()) == sequence && table.rep->Contains(rows->key()));
  table.rep->ApproximateNumEntries(key.Encode(), key.Encode());
  rows->Prev();
  if (!rows->Valid()) return;
  do rows->Next();
  while (rows->Valid() && SequenceOf(rows->key()) > snapshot);
  CHECK(rows->Valid() && SequenceOf(rows->key()) == sequence);
}

void ReadersSeeTheirSnapshotsDuringWritesAndAFlush(size_t buckets, int writers) {
  Table table(buckets);
  std::vector<std::jthread> readers;
  for (auto check : {CheckGet, CheckGet, CheckScan, CheckSeek}) {
    readers.emplace_back([&table, check, seed = readers.size()](std::stop_token stop) {
      for (std::mt19937 random(seed); !stop.stop_requested(); std::this_thread::yield()) {
        check(table, table.visible.load(std::memory_order_acquire), random());
      }
    });
  }
  table.Fill(writers);
  table.rep->MarkReadOnly();
  table.allocator.is_read_only.store(true, kRelaxed);
  for (int direction : {0, 1}) CheckScan(table, kEntries, direction);
  for (uint64_t key = 0; key < kKeys; key++) CheckGet(table, kEntries, key);
  table.rep->MarkFlushed();
}

// Closing a store destroys its memtables without a flush.
void ATableCanBeDestroyedDuringAMerge(size_t buckets) {
  Table table(buckets);
  for (uint64_t sequence = 1; sequence <= kBatch; sequence++) table.Put(sequence, false);
}

// The comparator's exception stands in for a failed allocation.
void AFailedBackgroundMergeEndsTheProcess() {
  std::set_terminate([] { std::_Exit(EXIT_SUCCESS); });
  Table table(0);
  table.compare.throws = true;
  for (uint64_t sequence = 1; sequence <= kBatch; sequence++) table.Put(sequence, false);
  table.rep.reset();
  CHECK(!"the process continued without the entries of a failed merge");
}

}  // namespace

int main(int count, char** arguments) {
  if (count > 1 && Slice(arguments[1]) == "failed-merge") AFailedBackgroundMergeEndsTheProcess();
  for (int round = 0; round < kRounds; round++) {
    for (size_t buckets : {size_t(0), kBuckets}) {
      for (int writers : {1, 3}) ReadersSeeTheirSnapshotsDuringWritesAndAFlush(buckets, writers);
      ATableCanBeDestroyedDuringAMerge(buckets);
    }
  }
}
