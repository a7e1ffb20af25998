// The C API cannot wrap the files that RocksDB reads and writes. blob_tags.rs describes the tags.

#include <algorithm>
#include <atomic>
#include <limits>
#include <memory>
#include <string>

#include "db/blob/blob_log_format.h"
#include "file/filename.h"
#include "rocksdb/db.h"
#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "util/coding.h"
#include "util/crc32c.h"

// As in RocksDB's db/c.cc.
struct rocksdb_t {
  rocksdb::DB* rep;
};
struct rocksdb_options_t {
  rocksdb::Options rep;
};
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

namespace {

using namespace rocksdb;

constexpr size_t kHeaderBytes = BlobLogRecord::kHeaderSize;
// Positions in a record's header.
constexpr size_t kValueSizeAt = 8;
constexpr size_t kTagAt = 16;
constexpr size_t kValueChecksumAt = 28;

static_assert(BlobLogFooter::kSize == kHeaderBytes);

uint64_t TagOf(uint64_t file, uint64_t offset, const char* header) {
  char place[20];
  EncodeFixed64(place, file);
  EncodeFixed64(place + 8, offset);
  std::copy_n(header + kValueChecksumAt, 4, place + 16);
  const uint32_t hash = std::max(crc32c::Value(place, sizeof(place)), 1u);

  // Appending this remainder makes the tag a multiple of the CRC32C polynomial. Starting from all ones
  // cancels the inversion that CRC32C begins with.
  char hash_bytes[4];
  EncodeFixed32(hash_bytes, hash);
  const uint32_t remainder = ~crc32c::Extend(~0u, hash_bytes, sizeof(hash_bytes));
  return uint64_t{remainder} << 32 | hash;
}

struct Policy {
  std::atomic<bool> is_writing;
  // From this file number on, a record without a tag is stale.
  std::atomic<uint64_t> required_from = std::numeric_limits<uint64_t>::max();

  bool Accepts(uint64_t file, uint64_t offset, const char* header) const {
    const uint64_t tag = DecodeFixed64(header + kTagAt);
    return tag == 0 ? file < required_from : tag == TagOf(file, offset, header);
  }
};

class TaggingFile : public FSWritableFileOwnerWrapper {
 public:
  TaggingFile(std::unique_ptr<FSWritableFile> file, uint64_t number)
      : FSWritableFileOwnerWrapper(std::move(file)), number_(number) {}

  // An incomplete header waits for the next call. The footer has the size of a header, so nothing is left at the end.
  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    pending_.append(data.data(), data.size());
    const uint64_t end = written_ + pending_.size();

    while (next_header_ + kHeaderBytes <= end) {
      char* header = pending_.data() + (next_header_ - written_);
      const bool is_footer = DecodeFixed32(header) == kMagicNumber;
      if (!is_footer) EncodeFixed64(header + kTagAt, TagOf(number_, next_header_, header));
      next_header_ += kHeaderBytes + (is_footer ? 0 : DecodeFixed64(header) + DecodeFixed64(header + kValueSizeAt));
    }

    const size_t ready = std::min(next_header_, end) - written_;
    IOStatus status = target()->Append(Slice(pending_.data(), ready), options, debug);
    pending_.erase(0, ready);
    written_ += ready;
    return status;
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const DataVerificationInfo&,
                  IODebugContext* debug) override {
    return Append(data, options, debug);
  }

 private:
  const uint64_t number_;
  std::string pending_;
  uint64_t written_ = 0;
  uint64_t next_header_ = BlobLogHeader::kSize;
};

// RocksDB reads the file's header, its footer, or exactly one record. That holds while it verifies checksums, and
// `blob_compaction_readahead_size` is 0.
class CheckedFile : public FSRandomAccessFileOwnerWrapper {
 public:
  CheckedFile(std::unique_ptr<FSRandomAccessFile> file, std::string path, std::shared_ptr<const Policy> policy)
      : FSRandomAccessFileOwnerWrapper(std::move(file)),
        path_(std::move(path)),
        number_(TableFileNameToNumber(path_)),
        policy_(std::move(policy)) {}

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result, char* scratch,
                IODebugContext* debug) const override {
    IOStatus status = target()->Read(offset, bytes, options, result, scratch, debug);
    if (status.ok() && IsStale(offset, *result)) return Stale(offset);
    return status;
  }

  IOStatus MultiRead(FSReadRequest* reads, size_t count, const IOOptions& options, IODebugContext* debug) override {
    IOStatus status = target()->MultiRead(reads, count, options, debug);
    for (FSReadRequest* read = reads; status.ok() && read < reads + count; read++) {
      if (read->status.ok() && IsStale(read->offset, read->result)) read->status = Stale(read->offset);
    }
    return status;
  }

 private:
  bool IsStale(uint64_t offset, const Slice& read) const {
    return read.size() > kHeaderBytes && !policy_->Accepts(number_, offset, read.data());
  }

  IOStatus Stale(uint64_t offset) const {
    return IOStatus::Corruption("stale or corrupt value in " + path_ + " offset " + std::to_string(offset));
  }

  const std::string path_;
  const uint64_t number_;
  const std::shared_ptr<const Policy> policy_;
};

class TaggingFileSystem : public FileSystemWrapper {
 public:
  TaggingFileSystem(const std::shared_ptr<FileSystem>& base, bool is_writing) : FileSystemWrapper(base) {
    policy->is_writing = is_writing;
  }

  static const char* kClassName() { return "TaggingFileSystem"; }
  const char* Name() const override { return kClassName(); }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSWritableFile>* file,
                           IODebugContext* debug) override {
    IOStatus status = FileSystemWrapper::NewWritableFile(path, options, file, debug);
    if (status.ok() && path.ends_with(".blob") && policy->is_writing) {
      *file = std::make_unique<TaggingFile>(std::move(*file), TableFileNameToNumber(path));
    }
    return status;
  }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                               std::unique_ptr<FSRandomAccessFile>* file, IODebugContext* debug) override {
    IOStatus status = FileSystemWrapper::NewRandomAccessFile(path, options, file, debug);
    if (status.ok() && path.ends_with(".blob")) *file = std::make_unique<CheckedFile>(std::move(*file), path, policy);
    return status;
  }

  const std::shared_ptr<Policy> policy = std::make_shared<Policy>();
};

Policy& PolicyOf(rocksdb_t* db) { return *db->rep->GetFileSystem()->CheckedCast<TaggingFileSystem>()->policy; }

}  // namespace

extern "C" rocksdb_env_t* ringkv_blob_tags_env_create(const rocksdb_options_t* options, bool is_writing) {
  const auto files = std::make_shared<TaggingFileSystem>(options->rep.env->GetFileSystem(), is_writing);
  return new rocksdb_env_t{NewCompositeEnv(files).release(), false};
}

extern "C" void ringkv_blob_tags_write(rocksdb_t* db) { PolicyOf(db).is_writing = true; }

extern "C" void ringkv_blob_tags_require(rocksdb_t* db, uint64_t from) { PolicyOf(db).required_from = from; }

extern "C" bool ringkv_blob_tags_are_required(rocksdb_t* db, uint64_t file) {
  return file >= PolicyOf(db).required_from;
}

extern "C" bool ringkv_blob_tags_accept(rocksdb_t* db, uint64_t file, uint64_t offset, const char* header) {
  return PolicyOf(db).Accepts(file, offset, header);
}
