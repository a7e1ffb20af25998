// Cheap backward steps in a skip list.
//
// The list has no backward links, so its own step back is a search from the top. This iterator instead seeks to a sampled
// entry a little before its position, walks forward from there, and takes its next steps from that walk.

#pragma once

#include <iterator>
#include <memory>
#include <mutex>
#include <random>
#include <set>
#include <vector>

#include "rocksdb/memtablerep.h"

namespace ringkv {

using rocksdb::MemTableRep;
using rocksdb::Slice;

// A sample of a list's entries. It is random, so that no order of writes leaves long gaps.
class Samples {
 public:
  explicit Samples(const MemTableRep::KeyComparator& compare) : entries_(Less{compare}) {}

  // Takes an entry that is already in the list. Only one thread may call this at a time.
  void Offer(const char* entry) {
    if (random_() % kMeanGap != 0) return;
    std::lock_guard lock(mutex_);
    entries_.insert(entry);
  }

  // The last sample before an entry, or null.
  const char* Before(const char* entry) const {
    std::lock_guard lock(mutex_);
    auto next = entries_.lower_bound(entry);
    return next == entries_.begin() ? nullptr : *std::prev(next);
  }

 private:
  // The samples take less than a byte per entry, which the memtable does not count.
  static constexpr unsigned kMeanGap = 64;

  struct Less {
    const MemTableRep::KeyComparator& compare;
    bool operator()(const char* one, const char* other) const { return compare(one, other) < 0; }
  };

  std::minstd_rand random_;
  mutable std::mutex mutex_;
  std::set<const char*, Less> entries_;
};

// It can miss entries that are inserted while it exists. Those are newer than its snapshot.
class BackwardIterator : public MemTableRep::Iterator {
 public:
  BackwardIterator(MemTableRep& list, const Samples& samples) : list_(list.GetIterator()), samples_(samples) {}

  bool Valid() const override { return !walked_.empty() || list_->Valid(); }
  const char* key() const override { return walked_.empty() ? list_->key() : walked_.back(); }

  void Next() override {
    if (!walked_.empty()) Seek(Slice(), walked_.back());
    list_->Next();
  }

  void Prev() override {
    if (walked_.size() > 1) return walked_.pop_back();
    const char* current = key();
    const char* sample = samples_.Before(current);
    sample == nullptr ? SeekToFirst() : Seek(Slice(), sample);
    for (; list_->key() != current; list_->Next()) walked_.push_back(list_->key());
    // Nothing is before the first entry.
    if (walked_.empty()) list_->Prev();
  }

  void Seek(const Slice& key, const char* entry) override { Unbuffered().Seek(key, entry); }
  void SeekForPrev(const Slice& key, const char* entry) override { Unbuffered().SeekForPrev(key, entry); }
  void SeekToFirst() override { Unbuffered().SeekToFirst(); }
  void SeekToLast() override { Unbuffered().SeekToLast(); }

 private:
  MemTableRep::Iterator& Unbuffered() {
    walked_.clear();
    return *list_;
  }

  const std::unique_ptr<MemTableRep::Iterator> list_;
  const Samples& samples_;
  // Consecutive entries, of which the last is the position. While there is none, `list_` has the position.
  std::vector<const char*> walked_;
};

}  // namespace ringkv
