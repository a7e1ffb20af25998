mod bench;
mod estimates;
mod properties;
mod reports;
mod rollbacks;
mod scenarios;
mod table;
