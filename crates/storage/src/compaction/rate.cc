// The C API can create a rate limiter, but cannot change or query it.

#include <memory>

#include "rocksdb/rate_limiter.h"

// As in RocksDB's db/c.cc.
struct rocksdb_ratelimiter_t {
  std::shared_ptr<rocksdb::RateLimiter> rep;
};

extern "C" void ringkv_ratelimiter_set_rate(rocksdb_ratelimiter_t* limiter, int64_t bytes_per_second) {
  limiter->rep->SetBytesPerSecond(bytes_per_second);
}

extern "C" int64_t ringkv_ratelimiter_bytes(rocksdb_ratelimiter_t* limiter) {
  return limiter->rep->GetTotalBytesThrough();
}
