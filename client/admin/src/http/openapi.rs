//! The OpenAPI document. schemars derives all schemas and descriptions from the types, and this file arranges them.
//! A framework such as utoipa would add nothing, because `OPERATIONS` already lists the routes.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::{ErrorAnswer, Handler, PreviewAnswer, Route};
use crate::OPERATIONS;

const ERRORS: [(&str, &str); 10] = [
    ("400", "The input is invalid."),
    ("401", "The cluster has a key, and the login is missing or wrong."),
    (
        "403",
        "A right is missing, the port is read-only, or the request may come from another site.",
    ),
    ("404", "The requested resource does not exist."),
    ("409", "The cluster has refused the request."),
    ("410", "The search or tail has ended."),
    ("413", "The body lacks a length, or exceeds 64 KiB."),
    ("428", "The change would destroy data, and needs `confirm=true`. Nothing was changed."),
    ("429", "Too many logins have failed."),
    ("503", "The cluster cannot answer now. The outcome of a change may be unknown."),
];

/// The types of a route's input and result.
#[derive(Clone, Copy)]
pub struct Signature {
    input: fn(&mut SchemaGenerator) -> Schema,
    output: fn(&mut SchemaGenerator) -> Schema,
}

impl Signature {
    pub const fn of<Input: JsonSchema, Output: JsonSchema>() -> Self {
        Self { input: Input::json_schema, output: SchemaGenerator::subschema_for::<Output> }
    }
}

pub struct OpenApi {
    // An `Option` may be absent from an input, but is null in a result. So each direction has its own generator.
    inputs: SchemaGenerator,
    outputs: SchemaGenerator,
    paths: Map<String, Value>,
}

impl OpenApi {
    /// A document with all [`OPERATIONS`].
    pub fn of_operations() -> Self {
        let mut inputs = SchemaSettings::draft2020_12();
        inputs.inline_subschemas = true;
        let mut outputs = SchemaSettings::draft2020_12().for_serialize();
        outputs.definitions_path = "/components/schemas".into();

        let mut document =
            Self { inputs: inputs.into(), outputs: outputs.into(), paths: Map::new() };
        for route in OPERATIONS {
            match route.handler {
                Handler::Report(_) => document.add_get(route.name, None, route.signature),
                Handler::Change { .. } => document.add_change(route),
            }
        }
        document
    }

    /// Adds a route whose input is its query string. By default, its description is the input type's doc comment.
    pub fn add_get(&mut self, name: &str, description: Option<&str>, signature: Signature) {
        let input = (signature.input)(&mut self.inputs).to_value();
        let required = input["required"].as_array();
        let mut parameters = Vec::new();
        for (name, schema) in input["properties"].as_object().into_iter().flatten() {
            let is_required = required.is_some_and(|names| names.contains(&json!(name)));
            parameters.push(
                json!({ "name": name, "in": "query", "required": is_required, "schema": schema }),
            );
        }

        let output = (signature.output)(&mut self.outputs);
        let description = description.or(input["description"].as_str());
        self.add(
            name,
            "get",
            &output,
            json!({ "description": description, "parameters": parameters }),
        );
    }

    fn add_change(&mut self, route: &Route) {
        let input = (route.signature.input)(&mut self.inputs);
        let body =
            json!({ "required": true, "content": { "application/json": { "schema": input } } });
        let confirm = json!({
            "name": "confirm", "in": "query", "schema": { "type": "boolean" },
            "description": "Allows the change to destroy data.",
        });
        let output = (route.signature.output)(&mut self.outputs);
        let run = json!({ "description": input.get("description"), "parameters": [confirm], "requestBody": body });
        self.add(route.name, "post", &output, run);

        let output = self.outputs.subschema_for::<PreviewAnswer>();
        let preview = json!({ "description": "Show the consequences, and change nothing.", "requestBody": body });
        self.add(&format!("{}/preview", route.name), "post", &output, preview);
    }

    fn add(&mut self, name: &str, method: &str, output: &Schema, mut operation: Value) {
        operation["operationId"] = json!(name.replace(['/', '-'], "_"));
        let content = json!({ "application/json": { "schema": output } });
        operation["responses"]["200"] = json!({ "description": "The result.", "content": content });
        for (status, _) in ERRORS {
            let is_possible = match status {
                "410" => name == "records",
                "413" | "428" => method == "post",
                _ => true,
            };
            if is_possible {
                operation["responses"][status] =
                    json!({ "$ref": format!("#/components/responses/{status}") });
            }
        }
        self.paths.insert(format!("/api/{name}"), json!({ method: operation }));
    }

    pub fn finish(mut self) -> Value {
        // If a request is refused before its path is known, the response is plain text.
        let error = self.outputs.subschema_for::<ErrorAnswer>();
        let content = json!({ "application/json": { "schema": error }, "text/plain": {} });
        let responses = ERRORS.map(|(status, text)| {
            (status.into(), json!({ "description": text, "content": content }))
        });

        json!({
            "openapi": "3.1.0",
            "info": { "title": "Corelog", "version": env!("CARGO_PKG_VERSION") },
            "security": [{}, { "password": [] }, { "token": [] }],
            "paths": self.paths,
            "components": {
                "schemas": self.outputs.take_definitions(true),
                "responses": Map::from_iter(responses),
                "securitySchemes": {
                    "password": { "type": "http", "scheme": "basic" },
                    "token": { "type": "http", "scheme": "bearer" },
                },
            },
        })
    }
}
