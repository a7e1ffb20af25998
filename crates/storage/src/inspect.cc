// What the C API hides: the overwritten and deleted versions of keys, and the garbage in each blob file.

#include "db/blob/blob_index.h"
#include "db/db_impl/db_impl.h"

// As in RocksDB's db/c.cc.
struct rocksdb_t {
  rocksdb::DB* rep;
};
struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};

// As `RawVersion` in inspect.rs.
struct ringkv_version_t {
  const char *key, *value;
  size_t key_bytes;
  uint64_t sequence, value_bytes, blob_bytes;
  bool is_tombstone;
};

// Follows GetAllKeyVersions in RocksDB's utilities/debug.cc, which copies all values and fills the block cache.
extern "C" bool ringkv_visit_versions(rocksdb_t* db, rocksdb_column_family_handle_t* family, const char* from,
                                      size_t from_bytes, bool with_deleted_ranges, void* state,
                                      bool (*visit)(void*, const ringkv_version_t*)) {
  using namespace rocksdb;
  ReadOptions options;
  options.fill_cache = false;
  options.ignore_range_deletions = with_deleted_ranges;
  Arena arena;
  ScopedArenaPtr<InternalIterator> rows(
      static_cast<DBImpl*>(db->rep->GetRootDB())->NewInternalIterator(options, &arena, kMaxSequenceNumber, family->rep));
  InternalKey start;
  start.SetMinPossibleForUserKey(Slice(from, from_bytes));
  for (rows->Seek(start.Encode()); rows->Valid(); rows->Next()) {
    ParsedInternalKey key;
    BlobIndex blob;
    if (!ParseInternalKey(rows->key(), &key, false).ok()) return false;
    bool is_blob = key.type == kTypeBlobIndex;
    if (is_blob && !blob.DecodeFrom(rows->value()).ok()) return false;
    ringkv_version_t version{key.user_key.data(), rows->value().data(), key.user_key.size(), key.sequence,
                             rows->value().size(), is_blob ? blob.size() : 0, !is_blob && key.type != kTypeValue};
    if (!visit(state, &version)) break;
  }
  return rows->status().ok();
}

extern "C" void ringkv_visit_blob_files(rocksdb_t* db, rocksdb_column_family_handle_t* family, void* state,
                                        void (*visit)(void*, uint64_t number, uint64_t garbage_bytes)) {
  rocksdb::ColumnFamilyMetaData metadata;
  db->rep->GetColumnFamilyMetaData(family->rep, &metadata);
  for (const auto& file : metadata.blob_files) visit(state, file.blob_file_number, file.garbage_blob_bytes);
}
