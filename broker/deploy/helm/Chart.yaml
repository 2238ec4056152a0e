apiVersion: v2
name: corelog
description: A secured cluster of Corelog, a message broker that also speaks Kafka's protocol
type: application
version: 0.6.0
appVersion: "0.6.0"
# A pod's index is the number of its broker, and that label exists from this release on.
kubeVersion: ">=1.28.0-0"
