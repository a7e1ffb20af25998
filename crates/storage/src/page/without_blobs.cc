// The wrapper cannot create an iterator that leaves blobs unread.

#include <chrono>
#include <memory>
#include <string>

#include "db/snapshot_impl.h"
#include "rocksdb/db.h"

// As in RocksDB's db/c.cc.
struct rocksdb_t {
  rocksdb::DB* rep;
};
struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};

// As in without_blobs.rs.
struct ringkv_slice_t {
  const char* data;
  size_t size;
};
struct ringkv_scan_t {
  ringkv_slice_t from, to;
  uint64_t sequence, deadline_micros;
  bool is_reverse, is_memory_only;
};
using Visit = bool (*)(void* state, ringkv_slice_t key, ringkv_slice_t value);

// An iterator with what its options point to. RocksDB allows the bounds to change before a seek.
struct ringkv_reader_t {
  // An iterator reads only the number. The caller's real snapshot keeps the data.
  rocksdb::SnapshotImpl snapshot{};
  std::string from_bytes, to_bytes;
  rocksdb::Slice from, to;
  std::unique_ptr<rocksdb::Iterator> rows;
};

extern "C" ringkv_reader_t* ringkv_reader_create() { return new ringkv_reader_t(); }
extern "C" void ringkv_reader_destroy(ringkv_reader_t* reader) { delete reader; }

extern "C" bool ringkv_scan_without_blobs(rocksdb_t* db, rocksdb_column_family_handle_t* family,
                                          ringkv_reader_t* reader, const ringkv_scan_t* scan,
                                          void* state, Visit visit) {
  using namespace rocksdb;

  reader->from = reader->from_bytes.assign(scan->from.data, scan->from.size);
  reader->to = reader->to_bytes.assign(scan->to.data, scan->to.size);

  auto& rows = reader->rows;
  if (!rows) {
    reader->snapshot.number_ = scan->sequence;

    ReadOptions options;
    options.snapshot = &reader->snapshot;
    options.iterate_lower_bound = &reader->from;
    options.iterate_upper_bound = &reader->to;
    options.deadline = std::chrono::microseconds(scan->deadline_micros);
    options.read_tier = scan->is_memory_only ? kBlockCacheTier : kReadAllTier;
    options.allow_unprepared_value = true;
    rows.reset(db->rep->NewIterator(options, family->rep));
  }
  scan->is_reverse ? rows->SeekToLast() : rows->SeekToFirst();

  while (rows->Valid()) {
    Slice key = rows->key();
    Slice value = rows->value();
    if (!visit(state, {key.data(), key.size()}, {value.data(), value.size()})) break;
    scan->is_reverse ? rows->Prev() : rows->Next();
  }

  // The next scan must not inherit an error.
  if (!rows->status().ok()) rows.reset();
  return rows != nullptr;
}
