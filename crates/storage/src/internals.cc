// What the C API hides of RocksDB's files. internals.rs documents each function.

#include <algorithm>
#include <cstring>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "db/blob/blob_fetcher.h"
#include "db/db_impl/db_impl.h"
#include "db/job_context.h"
#include "file/filename.h"
#include "rocksdb/sst_file_reader.h"
#include "table/block_based/block_based_table_factory.h"
#include "table/block_based/block_based_table_reader.h"
#include "table/get_context.h"
#include "table/table_builder.h"
#include "table/table_reader.h"

// As in RocksDB's db/c.cc.
struct rocksdb_t {
  rocksdb::DB* rep;
};
struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};
struct rocksdb_options_t {
  rocksdb::Options rep;
};

// As in internals.rs.
struct ringkv_bytes_t {
  const char* data;
  size_t size;
};
struct ringkv_file_t {
  uint64_t number, bytes, first_sequence, last_sequence, level, oldest_blob;
  ringkv_bytes_t first_key, last_key, checksum;
  bool is_blob;
};
struct ringkv_logs_t {
  uint64_t manifest, oldest_wal;
  bool is_current_wal_missing;
};
enum ringkv_item_t : uint8_t { kKey, kDeletedRange, kUnreadable };
using VisitKeys = bool (*)(void* state, ringkv_item_t item, ringkv_bytes_t key, ringkv_bytes_t range_end);
using IsInconclusive = bool (*)(ringkv_bytes_t message);

namespace {

using namespace rocksdb;

DBImpl* Impl(rocksdb_t* db) { return static_cast<DBImpl*>(db->rep->GetRootDB()); }

ColumnFamilyData* Family(rocksdb_column_family_handle_t* family) {
  return static_cast<ColumnFamilyHandleImpl*>(family->rep)->cfd();
}

ringkv_bytes_t Bytes(const Slice& slice) { return {slice.data(), slice.size()}; }

// The caller frees the text.
char* ErrorOf(const Status& status) { return status.ok() ? nullptr : strdup(status.ToString().c_str()); }

// Precedes all versions of a key.
InternalKey Before(const Slice& key) {
  InternalKey before;
  before.SetMinPossibleForUserKey(key);
  return before;
}

// A table file that is read without the block cache, and checked against the manifest's size and ID.
class UncachedTable {
 public:
  UncachedTable() : options_(Uncached()), immutable_(options_) {}

  Status Open(rocksdb_t* db, rocksdb_column_family_handle_t* family, uint64_t number) {
    uint64_t bytes = 0;
    SequenceNumber largest_sequence = 0;
    UniqueId64x2 id{};
    {
      InstrumentedMutexLock lock(Impl(db)->mutex());
      const FileMetaData* file = Family(family)->current()->storage_info()->GetFileMetaDataByNumber(number);
      if (file == nullptr) return Status::Aborted("the file is not in use");
      bytes = file->fd.GetFileSize();
      largest_sequence = file->fd.largest_seqno;
      id = file->unique_id;
    }

    const std::string path = MakeTableFileName(db->rep->GetName(), number);
    std::unique_ptr<FSRandomAccessFile> file;
    Status status = FileSystem::Default()->NewRandomAccessFile(path, file_options_, &file, nullptr);
    if (!status.ok()) return status;

    TableReaderOptions reading(immutable_, options_.prefix_extractor, nullptr, file_options_,
                               immutable_.internal_comparator, 0);
    reading.unique_id = id;
    reading.largest_seqno = largest_sequence;
    auto input = std::make_unique<RandomAccessFileReader>(std::move(file), path);
    return options_.table_factory->NewTableReader(reading, std::move(input), bytes, &reader_, false);
  }

  TableReader* operator->() { return reader_.get(); }

  // Each entry's key is at least the last key of its block, and less than any other key of the next block.
  std::unique_ptr<InternalIteratorBase<IndexValue>> NewIndexIterator(const ReadOptions& options) {
    auto* index = static_cast<BlockBasedTable*>(reader_.get())->get_rep()->index_reader.get();
    return std::unique_ptr<InternalIteratorBase<IndexValue>>(index->NewIterator(options, true, nullptr, nullptr, nullptr));
  }

 private:
  static Options Uncached() {
    BlockBasedTableOptions table;
    table.no_block_cache = true;
    Options options;
    options.table_factory.reset(NewBlockBasedTableFactory(table));
    return options;
  }

  const Options options_;
  const ImmutableOptions immutable_;
  const FileOptions file_options_;
  std::unique_ptr<TableReader> reader_;
};

// Stands for a table file that cannot be opened. Every read fails.
class FailingTable : public TableReader {
 public:
  explicit FailingTable(Status error) : error_(std::move(error)) {}

  InternalIterator* NewIterator(const ReadOptions&, const SliceTransform*, Arena* arena, bool, TableReaderCaller,
                                size_t, bool) override {
    return NewErrorInternalIterator<Slice>(error_, arena);
  }
  Status Get(const ReadOptions&, const Slice&, GetContext*, const SliceTransform*, bool) override { return error_; }
  uint64_t ApproximateOffsetOf(const ReadOptions&, const Slice&, TableReaderCaller) override { return 0; }
  uint64_t ApproximateSize(const ReadOptions&, const Slice&, const Slice&, TableReaderCaller) override { return 0; }
  void SetupForCompaction() override {}
  std::shared_ptr<const TableProperties> GetTableProperties() const override { return properties_; }
  size_t ApproximateMemoryUsage() const override { return sizeof(*this); }

 private:
  const Status error_;
  const std::shared_ptr<const TableProperties> properties_ = std::make_shared<TableProperties>();
};

class TolerantTableFactory : public BlockBasedTableFactory {
 public:
  TolerantTableFactory(const BlockBasedTableOptions& options, std::set<uint64_t> damaged,
                       IsInconclusive is_inconclusive)
      : BlockBasedTableFactory(options),
        options_(options),
        damaged_(std::move(damaged)),
        is_inconclusive_(is_inconclusive) {}

  using BlockBasedTableFactory::NewTableReader;
  Status NewTableReader(const ReadOptions& options, const TableReaderOptions& reading,
                        std::unique_ptr<RandomAccessFileReader>&& file, uint64_t bytes,
                        std::unique_ptr<TableReader>* reader, bool prefetch) const override {
    const std::string path = file->file_name();
    Status status = BlockBasedTableFactory::NewTableReader(options, reading, std::move(file), bytes, reader, prefetch);
    const bool is_damage = status.IsCorruption() || status.IsIOError() || status.IsNotSupported();
    if (!is_damage || !damaged_.contains(reading.cur_file_num)) return status;
    if (is_inconclusive_(Bytes(status.ToString()))) return status;

    *reader = std::make_unique<FailingTable>(Status::Corruption("cannot open " + path, status.ToString()));
    return Status::OK();
  }

  std::unique_ptr<TableFactory> Clone() const override {
    return std::make_unique<TolerantTableFactory>(options_, damaged_, is_inconclusive_);
  }

 private:
  const BlockBasedTableOptions options_;
  const std::set<uint64_t> damaged_;
  const IsInconclusive is_inconclusive_;
};

// Looks a key up as Version::Get does, but does not open the files that start after `sequence`.
Status GetFromOlderFiles(const SuperVersion& view, const Slice& key, SequenceNumber sequence, PinnableSlice* value) {
  const ReadOptions options;
  const LookupKey lookup(key, sequence);
  const VersionStorageInfo* files = view.current->storage_info();
  VersionBlobFetcher blobs(view.current, options);
  MergeContext merges;
  SequenceNumber deleted_at = 0;
  bool is_blob = false;
  PinnableSlice stored;
  GetContext context(view.cfd->user_comparator(), nullptr, nullptr, nullptr, GetContext::kNotFound, key, &stored,
                     nullptr, nullptr, &merges, true, &deleted_at, SystemClock::Default().get(), nullptr, nullptr,
                     nullptr, &is_blob, 0, &blobs);

  for (int level = 0; level < files->num_levels(); level++) {
    for (const FileMetaData* file : files->LevelFiles(level)) {
      const bool has_key = key.compare(file->smallest.user_key()) >= 0 && key.compare(file->largest.user_key()) <= 0;
      if (!has_key || file->fd.smallest_seqno > sequence) continue;

      Status status = view.cfd->table_cache()->Get(options, view.cfd->internal_comparator(), *file,
                                                   lookup.internal_key(), &context, view.mutable_cf_options);
      if (!status.ok()) return status;

      switch (context.State()) {
        case GetContext::kNotFound:
          if (deleted_at > 0) return Status::NotFound();
          break;
        case GetContext::kDeleted:
          return Status::NotFound();
        case GetContext::kFound:
          if (is_blob) return view.current->GetBlob(options, key, stored, nullptr, value, nullptr);
          value->PinSelf(stored);
          return Status::OK();
        default:
          return Status::Corruption("unexpected kind of row");
      }
    }
  }
  return Status::NotFound();
}

}  // namespace

extern "C" void ringkv_tolerate_tables(rocksdb_options_t* options, const uint64_t* numbers, size_t count,
                                       IsInconclusive is_inconclusive) {
  const auto* table = options->rep.table_factory->GetOptions<BlockBasedTableOptions>();
  options->rep.table_factory =
      std::make_shared<TolerantTableFactory>(*table, std::set(numbers, numbers + count), is_inconclusive);
}

extern "C" void ringkv_visit_files(rocksdb_t* db, rocksdb_column_family_handle_t* family, void* state,
                                   void (*visit)(void*, const ringkv_file_t*)) {
  ColumnFamilyMetaData metadata;
  db->rep->GetColumnFamilyMetaData(family->rep, &metadata);

  for (const auto& level : metadata.levels) {
    for (const auto& table : level.files) {
      ringkv_file_t file{table.file_number,        table.size,
                         table.smallest_seqno,     table.largest_seqno,
                         uint64_t(level.level),    table.oldest_blob_file_number,
                         Bytes(table.smallestkey), Bytes(table.largestkey),
                         Bytes(table.file_checksum), false};
      visit(state, &file);
    }
  }
  for (const auto& blob : metadata.blob_files) {
    ringkv_file_t file{blob.blob_file_number, blob.blob_file_size, 0, 0, 0, 0, {}, {}, Bytes(blob.checksum_value), true};
    visit(state, &file);
  }
}

extern "C" char* ringkv_verify_table(rocksdb_t* db, rocksdb_column_family_handle_t* family, uint64_t number) {
  UncachedTable table;
  Status status = table.Open(db, family, number);
  if (status.ok()) status = table->VerifyChecksum(ReadOptions(), TableReaderCaller::kUserVerifyChecksum);
  return ErrorOf(status);
}

extern "C" char* ringkv_table_property(rocksdb_t* db, rocksdb_column_family_handle_t* family, uint64_t number,
                                       ringkv_bytes_t name, void* state, void (*found)(void*, ringkv_bytes_t)) {
  UncachedTable table;
  const Status status = table.Open(db, family, number);
  if (!status.ok()) return ErrorOf(status);

  const auto all = table->GetTableProperties();
  const auto property = all->user_collected_properties.find(std::string(name.data, name.size));
  if (property != all->user_collected_properties.end()) found(state, Bytes(property->second));
  return nullptr;
}

extern "C" char* ringkv_visit_table(rocksdb_t* db, rocksdb_column_family_handle_t* family, uint64_t number,
                                    ringkv_bytes_t from, void* state, VisitKeys visit, IsInconclusive is_inconclusive) {
  UncachedTable table;
  Status status = table.Open(db, family, number);
  if (!status.ok()) return ErrorOf(status);

  const ReadOptions options;
  std::unique_ptr<FragmentedRangeTombstoneIterator> deletions(table->NewRangeTombstoneIterator(options));
  if (deletions != nullptr) {
    for (deletions->SeekToFirst(); deletions->Valid(); deletions->Next()) {
      if (!visit(state, kDeletedRange, Bytes(deletions->start_key()), Bytes(deletions->end_key()))) return nullptr;
    }
  }

  const Slice first(from.data, from.size);
  auto blocks = table.NewIndexIterator(options);
  blocks->Seek(Before(first).Encode());
  if (!blocks->Valid()) return ErrorOf(blocks->status());

  // Each seek goes to the start of a block, so that a failure belongs to that block.
  std::string start;
  blocks->Prev();
  if (blocks->Valid()) start = blocks->user_key().ToString() + '\0';
  if (!blocks->status().ok()) return ErrorOf(blocks->status());

  for (blocks->Seek(Before(start).Encode()); blocks->Valid(); blocks->Next()) {
    const std::string end = blocks->user_key().ToString() + '\0';
    // The block has only older versions of the previous block's last key.
    if (end == start) continue;

    std::unique_ptr<InternalIterator> rows(
        table->NewIterator(options, nullptr, nullptr, true, TableReaderCaller::kSSTFileReader));
    rows->Seek(Before(start).Encode());
    if (!rows->status().ok() && is_inconclusive(Bytes(rows->status().ToString()))) return ErrorOf(rows->status());
    if (!rows->status().ok() && !visit(state, kUnreadable, Bytes(start), Bytes(end))) return nullptr;
    for (; rows->Valid() && rows->user_key().compare(end) < 0; rows->Next()) {
      if (rows->user_key().compare(first) < 0) continue;
      if (!visit(state, kKey, Bytes(rows->user_key()), Bytes(Slice()))) return nullptr;
    }
    start = end;
  }
  return ErrorOf(blocks->status());
}

extern "C" char* ringkv_visit_memtables(rocksdb_t* db, rocksdb_column_family_handle_t* family, ringkv_bytes_t from,
                                        void* state, VisitKeys visit) {
  ReadOptions options;
  options.read_tier = kMemtableTier;
  options.ignore_range_deletions = true;
  Arena arena;
  ScopedArenaPtr<InternalIterator> rows(Impl(db)->NewInternalIterator(options, &arena, kMaxSequenceNumber, family->rep));
  for (rows->Seek(Before(Slice(from.data, from.size)).Encode()); rows->Valid(); rows->Next()) {
    if (!visit(state, kKey, Bytes(rows->user_key()), Bytes(Slice()))) break;
  }
  return ErrorOf(rows->status());
}

extern "C" char* ringkv_get_from_older_files(rocksdb_t* db, rocksdb_column_family_handle_t* family, ringkv_bytes_t key,
                                             uint64_t sequence, void* state, void (*found)(void*, ringkv_bytes_t)) {
  SuperVersion* view = Impl(db)->GetAndRefSuperVersion(Family(family));
  PinnableSlice value;
  const Status status = GetFromOlderFiles(*view, Slice(key.data, key.size), sequence, &value);
  if (status.ok()) found(state, Bytes(value));

  value.Reset();
  Impl(db)->ReturnAndCleanupSuperVersion(Family(family), view);
  return status.IsNotFound() ? nullptr : ErrorOf(status);
}

extern "C" uint64_t ringkv_newest_file(rocksdb_t* db, rocksdb_column_family_handle_t* family) {
  InstrumentedMutexLock lock(Impl(db)->mutex());
  const VersionStorageInfo* files = Family(family)->current()->storage_info();
  uint64_t newest = files->GetBlobFiles().empty() ? 0 : files->GetBlobFiles().back()->GetBlobFileNumber();
  for (int level = 0; level < files->num_levels(); level++) {
    for (const FileMetaData* file : files->LevelFiles(level)) newest = std::max(newest, file->fd.GetNumber());
  }
  return newest;
}

extern "C" uint64_t ringkv_next_file_number(rocksdb_t* db) {
  return Impl(db)->GetVersionSet()->current_next_file_number();
}

extern "C" char* ringkv_visit_first_key(const char* path, void* state, VisitKeys visit) {
  SstFileReader table((Options()));
  Status status = table.Open(path);
  if (!status.ok()) return ErrorOf(status);

  std::unique_ptr<Iterator> rows(table.NewIterator(ReadOptions()));
  rows->SeekToFirst();
  if (rows->Valid()) visit(state, kKey, Bytes(rows->key()), Bytes(Slice()));
  return ErrorOf(rows->status());
}

// Follows DBImpl::DeleteFilesInRanges, which skips level 0.
extern "C" char* ringkv_remove_table(rocksdb_t* db, rocksdb_column_family_handle_t* family, uint64_t number) {
  DBImpl* impl = Impl(db);
  ColumnFamilyData* data = Family(family);
  SuperVersionContext context(true);
  Status status;
  {
    InstrumentedMutexLock lock(impl->mutex());
    Version* version = data->current();
    VersionStorageInfo* files = version->storage_info();
    FileMetaData* file = files->GetFileMetaDataByNumber(number);
    if (file == nullptr) return nullptr;
    if (file->being_compacted) return ErrorOf(Status::Busy("a compaction is reading the file"));

    VersionEdit edit;
    edit.SetColumnFamily(data->GetID());
    edit.DeleteFile(files->GetFileLocation(number).GetLevel(), number);
    file->being_compacted = true;
    version->Ref();
    status = impl->GetVersionSet()->LogAndApply(data, ReadOptions(), WriteOptions(), &edit, impl->mutex(), nullptr);
    if (status.ok()) data->InstallSuperVersion(&context, impl->mutex());
    file->being_compacted = false;
    version->Unref();
  }
  context.Clean();
  return ErrorOf(status);
}

extern "C" char* ringkv_merge_tables(rocksdb_t* db, rocksdb_column_family_handle_t* family, const uint64_t* numbers,
                                     size_t count, int level, uint64_t file_bytes) {
  std::vector<std::string> names;
  for (size_t index = 0; index < count; index++) names.push_back(MakeTableFileName(numbers[index]));

  CompactionOptions options;
  options.output_file_size_limit = file_bytes;
  return ErrorOf(db->rep->CompactFiles(options, family->rep, names, level));
}

// Makes the manifest edit of a trivial move, which RocksDB itself makes only downwards.
extern "C" char* ringkv_move_tables(rocksdb_t* db, rocksdb_column_family_handle_t* family, const uint64_t* numbers,
                                    size_t count, int level) {
  DBImpl* impl = Impl(db);
  ColumnFamilyData* data = Family(family);
  SuperVersionContext context(true);
  Status status;
  {
    InstrumentedMutexLock lock(impl->mutex());
    if (!data->GetLatestMutableCFOptions().disable_auto_compactions ||
        data->compaction_picker()->IsCompactionInProgress()) {
      return ErrorOf(Status::Busy("a compaction may write to the level"));
    }

    Version* version = data->current();
    VersionStorageInfo* files = version->storage_info();
    std::vector<FileMetaData*> moved;
    VersionEdit edit;
    edit.SetColumnFamily(data->GetID());
    for (size_t index = 0; index < count; index++) {
      const uint64_t number = numbers[index];
      FileMetaData* file = files->GetFileMetaDataByNumber(number);
      if (file == nullptr || file->being_compacted) return ErrorOf(Status::Busy("a file is being replaced"));

      const Slice first = file->smallest.user_key(), last = file->largest.user_key();
      if (files->OverlapInLevel(level, &first, &last)) return ErrorOf(Status::Busy("the level has changed"));

      edit.DeleteFile(files->GetFileLocation(number).GetLevel(), number);
      edit.AddFile(level, number, file->fd.GetPathId(), file->fd.GetFileSize(), file->smallest, file->largest,
                   file->fd.smallest_seqno, file->fd.largest_seqno, file->marked_for_compaction, file->temperature,
                   file->oldest_blob_file_number, file->oldest_ancester_time, file->file_creation_time,
                   file->epoch_number, file->file_checksum, file->file_checksum_func_name, file->unique_id,
                   file->compensated_range_deletion_size, file->tail_size, file->user_defined_timestamps_persisted,
                   file->min_timestamp, file->max_timestamp, file->file_open_metadata);
      moved.push_back(file);
    }

    for (FileMetaData* file : moved) file->being_compacted = true;
    version->Ref();
    status = impl->GetVersionSet()->LogAndApply(data, ReadOptions(), WriteOptions(), &edit, impl->mutex(), nullptr);
    if (status.ok()) data->InstallSuperVersion(&context, impl->mutex());
    for (FileMetaData* file : moved) file->being_compacted = false;
    version->Unref();
  }
  context.Clean();
  return ErrorOf(status);
}

extern "C" char* ringkv_rewrite_manifest(rocksdb_t* db) {
  DBImpl* impl = Impl(db);
  std::unique_ptr<FSDirectory> directory;
  Status status = FileSystem::Default()->NewDirectory(db->rep->GetName(), IOOptions(), &directory, nullptr);
  if (!status.ok()) return ErrorOf(status);

  InstrumentedMutexLock lock(impl->mutex());
  VersionSet* versions = impl->GetVersionSet();
  VersionEdit edit;
  return ErrorOf(versions->LogAndApply(versions->GetColumnFamilySet()->GetDefault(), ReadOptions(), WriteOptions(),
                                       &edit, impl->mutex(), directory.get(), true));
}

extern "C" ringkv_logs_t ringkv_logs(rocksdb_t* db) {
  DBImpl* impl = Impl(db);
  std::unique_ptr<WalFile> current;
  const bool is_missing = impl->GetCurrentWalFile(&current).IsPathNotFound();

  InstrumentedMutexLock lock(impl->mutex());
  return {impl->GetVersionSet()->manifest_file_number(), impl->MinLogNumberToKeep(), is_missing};
}
