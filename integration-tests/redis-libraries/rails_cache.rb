# Writes, reads and deletes several entries of Rails' cache store, and prints what it has read.
# usage: ruby rails_cache.rb URL NAMESPACE
require "json"
require "logger"
require "active_support"
require "active_support/cache"

url, namespace = ARGV
# By default the store hides errors.
raise_error = ->(exception:, **) { raise exception }
cache = ActiveSupport::Cache.lookup_store(:redis_cache_store, url:, namespace:, error_handler: raise_error)
cache.write_multi({ "a" => 1, "b" => 2, "c" => 3 })
written = cache.read_multi("a", "b", "c", "d")
cache.delete_multi(%w[a b])
puts JSON.generate([written, cache.read_multi("a", "b", "c")])
