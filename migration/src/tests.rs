mod budget;
mod estimates;
mod harness;
mod properties;
mod reports;
mod rollbacks;
mod scenarios;
mod table;
