apiVersion: v2
name: thrifty
description: A distributed key-value store whose nodes form a ring by themselves
type: application
version: 0.9.0
appVersion: 0.9.0
annotations:
  licenses: MIT OR Apache-2.0
