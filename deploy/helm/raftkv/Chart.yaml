apiVersion: v2
name: raftkv
description: A sharded, replicated, linearizable key-value store on Raft
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.28.0-0"
keywords: [database, key-value, raft, redis]
