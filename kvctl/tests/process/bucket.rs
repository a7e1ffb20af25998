use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::support::{kvctl, stderr};

#[test]
fn a_burst_of_errors_from_object_storage_is_retried() {
    /// One more than the library's own limit on retries.
    const ERRORS: usize = 11;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().flatten().enumerate() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let status = if number < ERRORS { "503 Slow Down" } else { "200 OK" };
            let body = "<ListBucketResult></ListBucketResult>";
            let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
            write!(&stream, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").unwrap();
        }
    });
    let settings = [
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("NO_PROXY", "*"),
    ];
    let output = kvctl().envs(settings).args(["backup", "ls", "s3://backups"]).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
}
