<?php
// Writes and reads several entries of Laravel's cache, and prints what it has read.
// usage: php laravel_cache.php HOST PORT PREFIX
require "Illuminate/Cache/autoload.php";
require "Illuminate/Container/autoload.php";
require "Illuminate/Redis/autoload.php";

[, $host, $port, $prefix] = $argv;
$connections = ["default" => ["host" => $host, "port" => (int) $port]];
$redis = new Illuminate\Redis\RedisManager(new Illuminate\Container\Container(), "phpredis", $connections);
$cache = new Illuminate\Cache\Repository(new Illuminate\Cache\RedisStore($redis, $prefix));
$isStored = $cache->putMany(["a" => "one", "b" => "two", "c" => "three"], 1000);
echo json_encode([$isStored, $cache->many(["a", "b", "c", "d"])]);
