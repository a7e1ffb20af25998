// The wrapper cannot create an iterator that leaves blobs unread.

#include <chrono>
#include <memory>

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

extern "C" bool ringkv_scan_without_blobs(rocksdb_t* db, rocksdb_column_family_handle_t* family,
                                          const ringkv_scan_t* scan, void* state, Visit visit) {
  using namespace rocksdb;

  // An iterator reads only the number. The caller's real snapshot keeps the data.
  SnapshotImpl snapshot{};
  snapshot.number_ = scan->sequence;

  Slice from(scan->from.data, scan->from.size);
  Slice to(scan->to.data, scan->to.size);

  ReadOptions options;
  options.snapshot = &snapshot;
  options.iterate_lower_bound = &from;
  options.iterate_upper_bound = &to;
  options.deadline = std::chrono::microseconds(scan->deadline_micros);
  options.read_tier = scan->is_memory_only ? kBlockCacheTier : kReadAllTier;
  options.allow_unprepared_value = true;

  std::unique_ptr<Iterator> rows(db->rep->NewIterator(options, family->rep));
  scan->is_reverse ? rows->SeekToLast() : rows->SeekToFirst();

  while (rows->Valid()) {
    Slice key = rows->key();
    Slice value = rows->value();
    if (!visit(state, {key.data(), key.size()}, {value.data(), value.size()})) break;
    scan->is_reverse ? rows->Prev() : rows->Next();
  }
  return rows->status().ok();
}
