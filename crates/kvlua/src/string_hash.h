// Lua 5.1 interns every string, but hashes at most 32 of its bytes. Strings that differ only in other bytes share a
// bucket, so creating them takes quadratic time. build.rs makes Lua call the function below instead.

#include <stddef.h>
#include <stdint.h>
#include <string.h>

// Up to this length, Lua hashes every byte, as it does in Redis. Tables then iterate in the same order as there.
// For longer strings that loop is too slow: a script that appends to a string hashes all of it each time.
#define BYTEWISE_LENGTH_MAX 256

static inline uint64_t mix(uint64_t state, uint64_t word) {
  state = (state ^ word) * 0x9e3779b97f4a7c15u;
  return state ^ (state >> 32);
}

// Returns the distance between the bytes that Lua must add to `hash`. A long string is added to `hash` here.
static inline size_t hash_step(const char *bytes, size_t length, unsigned int *hash) {
  if (length <= BYTEWISE_LENGTH_MAX) return 1;
  // Independent lanes let the multiplications overlap.
  uint64_t lanes[4] = {1, 2, 3, 4}, words[4], sum = length;
  for (size_t at = 0; at < length; at += sizeof words) {
    // The last block overlaps the block before it.
    memcpy(words, bytes + (length - at < sizeof words ? length - sizeof words : at), sizeof words);
    for (int lane = 0; lane < 4; lane++) lanes[lane] = mix(lanes[lane], words[lane]);
  }
  for (int lane = 0; lane < 4; lane++) sum = mix(sum, lanes[lane]);
  *hash = (unsigned int)sum;
  return length;
}
