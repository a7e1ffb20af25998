//! Tests of the routes and the OpenAPI description.

use super::*;
use crate::frontend::limits::ClientLimits;
use crate::frontend::state::Frontend;
use crate::http::tests::fake::FakeNode;
use crate::observability::metrics::Metrics;

fn description() -> serde_json::Value {
    let (_, stopping) = tokio::sync::watch::channel(false);
    let metrics = Arc::new(Metrics::new());
    let fake = Arc::new(FakeNode::bootstrapped());
    let frontend = Frontend::new(fake.clone(), ClientLimits::default(), metrics, stopping);
    let app = App::new(Arc::new(frontend), fake);
    let (_, api) = api_routes(Arc::new(app));
    serde_json::from_slice(&finish_description(api)).expect("JSON")
}

#[test]
fn every_operation_documents_its_response_and_its_errors() {
    let api = description();
    let paths = api["paths"].as_object().expect("paths");
    for path in ["/v1/kv/{key}", "/v1/kv64/{key}"] {
        let methods: Vec<&String> = paths[path].as_object().expect("methods").keys().collect();
        assert_eq!(methods, ["delete", "get", "head", "post", "put"], "{path}");
    }
    let mut names = std::collections::BTreeSet::new();
    for (path, item) in paths {
        for (method, operation) in item.as_object().expect("methods") {
            let name = operation["operationId"].as_str().expect("a name");
            assert!(names.insert(name), "two operations are called {name}");
            let what = format!("{method} {path}: {operation}");
            assert!(operation["summary"].as_str().is_some_and(|it| !it.is_empty()), "{what}");
            let responses = operation["responses"].as_object().expect("answers");
            assert!(responses.len() >= 2 && responses.contains_key("default"), "{what}");
        }
    }
}

#[test]
fn every_schema_reference_resolves() {
    let api = description();
    let schemas = api["components"]["schemas"].as_object().expect("schemas");
    let text = api.to_string();
    for reference in text.split("\"#/components/schemas/").skip(1) {
        let name = reference.split('"').next().expect("a name");
        assert!(schemas.contains_key(name), "{name} is referenced but not defined");
    }
}

#[test]
fn numbers_headers_and_tokens_are_described_accurately() {
    let api = description();
    let schemas = &api["components"]["schemas"];
    assert_eq!(schemas["ApplyRequest"]["properties"]["base_epoch"]["format"], "int64");
    assert_eq!(schemas["LocateAnswer"]["properties"]["key_hash"]["anyOf"][1]["format"], "double");
    assert!(!api.to_string().contains("\"uint"));
    let headers = &api["paths"]["/v1/kv64/{key}"]["get"]["responses"]["200"]["headers"];
    assert!(headers["ETag"].is_object() && headers["KV-Expires-At"].is_object(), "{headers}");
    assert_eq!(schemas["BatchOp"]["properties"]["by"]["format"], "int64");
    let parameters = &api["paths"]["/v1/kv64/{key}"]["put"]["parameters"];
    assert_eq!(parameters[0]["name"], "key");
    assert!(!parameters.to_string().contains("null"), "{parameters}");
    assert_eq!(api["components"]["securitySchemes"]["token"]["scheme"], "bearer");
    assert_eq!(api["paths"]["/livez"]["get"]["security"], json!([]));
}
