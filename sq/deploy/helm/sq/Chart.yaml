apiVersion: v2
name: sq
description: A cluster of sq, a log broker that speaks the Kafka protocol
type: application
version: 0.1.5
appVersion: 0.1.5
kubeVersion: ">=1.27.0-0"
