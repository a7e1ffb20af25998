// RocksDB's skip list behind a queue and a hash index. memtable.rs explains why.

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <future>
#include <memory>
#include <mutex>
#include <random>
#include <vector>

#include "backward_iterator.h"
#include "db/lookup_key.h"
#include "memory/allocator.h"
#include "memory/arena.h"
#include "rocksdb/memtablerep.h"
#include "rocksdb/options.h"
#include "util/coding.h"
#include "util/hash.h"
#include "util/math.h"

// As in RocksDB's db/c.cc.
struct rocksdb_options_t {
  rocksdb::Options rep;
};

namespace {

using namespace rocksdb;
using Callback = bool (*)(void*, const char*);

// The key at the start of a memtable entry. Of two versions of a key, the newer has the higher tag.
struct Key {
  Slice user;
  uint64_t tag;

  explicit Key(const char* entry) : user(GetLengthPrefixedSlice(entry)) {
    user.remove_suffix(sizeof tag);
    tag = DecodeFixed64(user.data() + user.size());
  }
};

// Queues entries, and merges them into the skip list in sorted batches. Every read of the list merges first.
class QueuedList : public MemTableRep {
 public:
  QueuedList(const KeyComparator& compare, Allocator* allocator, size_t batch)
      : MemTableRep(allocator),
        compare_(compare),
        batch_(batch),
        list_(SkipListFactory().CreateMemTableRep(compare, allocator, nullptr, nullptr)),
        samples_(compare) {}

  // The skip list's handle is the address of the entry.
  KeyHandle Allocate(size_t bytes, char** entry) override { return list_->Allocate(bytes, entry); }
  void Insert(KeyHandle handle) override { Enqueue(static_cast<char*>(handle)); }
  void InsertConcurrently(KeyHandle handle) override { Enqueue(static_cast<char*>(handle)); }

  Iterator* GetIterator(Arena* arena) override {
    using ringkv::BackwardIterator;
    if (arena == nullptr) return new BackwardIterator(Merged(), samples_);
    return new (arena->AllocateAligned(sizeof(BackwardIterator))) BackwardIterator(Merged(), samples_);
  }
  bool Contains(const char* key) const override { return Merged().Contains(key); }
  void Get(const LookupKey& key, void* state, Callback take) override { Merged().Get(key, state, take); }
  uint64_t ApproximateNumEntries(const Slice& from, const Slice& to) override {
    return Merged().ApproximateNumEntries(from, to);
  }
  // The allocator counts everything but the samples and the queue, which holds about one batch.
  size_t ApproximateMemoryUsage() override { return 0; }

 protected:
  void Enqueue(char* entry) {
    Queued queued{{}, entry};
    Slice key = Key(entry).user;
    std::memcpy(queued.start.data(), key.data(), std::min(key.size(), sizeof queued.start));
    for (uint64_t& word : queued.start) word = EndianSwapValue(word);
    std::lock_guard lock(queue_mutex_);
    queue_.push_back(queued);
    if (queue_.size() % batch_ == 0 && !IsMergerRunning()) {
      // If no thread can be started, the next reader merges.
      merger_ = std::async(std::launch::async | std::launch::deferred, [this] { Merged(); });
    }
  }

 private:
  struct Queued {
    // The first bytes of the key, so that sorting seldom touches the entry. Only speed depends on this order.
    std::array<uint64_t, 3> start;
    char* entry;
  };

  bool IsMergerRunning() const {
    return merger_.valid() && merger_.wait_for(std::chrono::seconds(0)) == std::future_status::timeout;
  }

  // The list, with every entry that was inserted before this call. Writers do not wait for a merge.
  // A failed allocation ends the process. Otherwise `merger_` would swallow the exception, and the batch would be lost.
  MemTableRep& Merged() const noexcept {
    constexpr size_t kPrefetchAhead = 8;
    std::lock_guard merging(merge_mutex_);
    std::vector<Queued> batch;
    {
      std::lock_guard lock(queue_mutex_);
      batch.swap(queue_);
    }
    std::sort(batch.begin(), batch.end(), [this](const Queued& one, const Queued& other) {
      auto order = one.start <=> other.start;
      return order == 0 ? compare_(one.entry, other.entry) < 0 : order < 0;
    });
    // Unlike the plain insert, this one keeps its hint on the heap: a full memtable's allocator must not grow.
    void* hint = nullptr;
    for (size_t at = 0; at < batch.size(); at++) {
      __builtin_prefetch(batch[std::min(at + kPrefetchAhead, batch.size() - 1)].entry);
      list_->InsertWithHintConcurrently(batch[at].entry, &hint);
      samples_.Offer(batch[at].entry);
    }
    delete[] static_cast<char*>(hint);
    return *list_;
  }

  const KeyComparator& compare_;
  const size_t batch_;
  const std::unique_ptr<MemTableRep> list_;
  mutable ringkv::Samples samples_;
  mutable std::mutex merge_mutex_, queue_mutex_;
  mutable std::vector<Queued> queue_;
  // Last, so that its destructor waits for the thread while the other members still exist.
  std::future<void> merger_;
};

// Adds a hash index of all entries, so that a get neither searches the list nor waits for a merge.
class IndexedList : public QueuedList {
 public:
  IndexedList(const KeyComparator& compare, Allocator* allocator, size_t batch, size_t buckets)
      : QueuedList(compare, allocator, batch),
        bucket_count_(buckets),
        buckets_(reinterpret_cast<Link*>(allocator->AllocateAligned(buckets * sizeof(Link)))) {
    std::uninitialized_value_construct_n(buckets_, buckets);
  }

  KeyHandle Allocate(size_t bytes, char** entry) override {
    // Allocated first, it lies next to the key.
    auto* row = new (allocator_->AllocateAligned(sizeof(Row))) Row;
    QueuedList::Allocate(bytes, entry);
    row->entry = *entry;
    return row;
  }

  void Insert(KeyHandle handle) override { Add(static_cast<Row*>(handle), false); }
  void InsertConcurrently(KeyHandle handle) override { Add(static_cast<Row*>(handle), true); }

  void Get(const LookupKey& lookup, void* state, Callback take) override {
    Key key(lookup.memtable_key().data());
    for (Row* row = Find(BucketOf(key), key).second; row != nullptr; row = row->older) {
      if (Key(row->entry).tag <= key.tag && !take(state, row->entry)) return;
    }
  }

 private:
  struct Row;
  using Link = std::atomic<Row*>;

  // Readers take no lock. A replaced row keeps its links, so a reader on it misses only later writes.
  struct Row {
    // The newest version of the bucket's next key, and the previous version of this key.
    Link next, older;
    char* entry;
  };

  size_t BucketOf(const Key& key) const {
    return FastRange64(Hash64(key.user.data(), key.user.size(), seed_), bucket_count_);
  }

  // The newest version of a key and the link to it, or the end of the bucket.
  std::pair<Link*, Row*> Find(size_t bucket, const Key& key) const {
    for (Link* link = &buckets_[bucket];;) {
      Row* row = *link;
      if (row == nullptr || Key(row->entry).user == key.user) return {link, row};
      link = &row->next;
    }
  }

  void Add(Row* row, bool is_concurrent) {
    Key key(row->entry);
    size_t bucket = BucketOf(key);
    __builtin_prefetch(&buckets_[bucket]);
    Enqueue(row->entry);
    std::unique_lock lock(bucket_mutexes_[bucket % bucket_mutexes_.size()], std::defer_lock);
    if (is_concurrent) lock.lock();
    auto [link, older] = Find(bucket, key);
    if (older != nullptr) row->next.store(older->next, std::memory_order_relaxed);
    // Concurrent writers may insert the versions of a key in any order.
    for (; older != nullptr && Key(older->entry).tag > key.tag; older = *link) link = &older->older;
    row->older.store(older, std::memory_order_relaxed);
    link->store(row, std::memory_order_release);
  }

  // Clients cannot choose keys that share a bucket.
  const uint64_t seed_ = std::random_device()();
  const size_t bucket_count_;
  Link* const buckets_;
  std::array<std::mutex, 64> bucket_mutexes_;
};

// It keeps the skip list's name, which RocksDB's tools expect in the options file.
class Factory : public SkipListFactory {
 public:
  Factory(size_t batch, size_t buckets) : batch_(batch), buckets_(buckets) {}

  using SkipListFactory::CreateMemTableRep;
  MemTableRep* CreateMemTableRep(const MemTableRep::KeyComparator& compare, Allocator* allocator,
                                 const SliceTransform*, Logger*) override {
    if (buckets_ == 0) return new QueuedList(compare, allocator, batch_);
    return new IndexedList(compare, allocator, batch_, buckets_);
  }

  bool CanHandleDuplicatedKey() const override { return false; }

 private:
  const size_t batch_, buckets_;
};

}  // namespace

extern "C" void ringkv_options_set_memtable(rocksdb_options_t* options, size_t batch, size_t buckets) {
  options->rep.memtable_factory = std::make_shared<Factory>(batch, buckets);
}
