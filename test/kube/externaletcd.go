// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"path/filepath"
	"strings"
	"time"
)

const (
	outside = "outside" // namespace

	// ownEtcd is an etcd of the user's, from the folder of programs.
	ownEtcd = `apiVersion: v1
kind: Pod
metadata: {name: etcd, namespace: %[1]s, labels: {app: etcd}}
spec:
  containers:
    - name: etcd
      image: %[2]s
      command: [/programs/etcd, --data-dir=/data, --unsafe-no-fsync, "--listen-client-urls=https://0.0.0.0:2379", "--advertise-client-urls=https://etcd.%[1]s.svc:2379",
        --cert-file=/tls/tls.crt, --key-file=/tls/tls.key, --trusted-ca-file=/tls/ca.crt, --client-cert-auth]
      volumeMounts: [{name: programs, mountPath: /programs}, {name: tls, mountPath: /tls}, {name: data, mountPath: /data}]
  volumes:
    - {name: programs, hostPath: {path: %[3]s}}
    - {name: tls, secret: {secretName: etcd}}
    - {name: data, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: etcd, namespace: %[1]s}
spec: {selector: {app: etcd}, ports: [{port: 2379}]}
`
)

// ownState has two releases in one etcd of the user's: under one prefix the second is refused
// and says why, under another it works.
func ownState(ctx context.Context, c *cluster) error {
	secret, err := certificate("etcd." + outside + ".svc")
	if err != nil {
		return err
	}
	if err := c.namespace(ctx, outside); err != nil {
		return err
	}
	pod := fmt.Sprintf(ownEtcd, outside, pauseImage, filepath.Dir(c.programs.path("etcd")))
	if _, err := c.call(ctx, secret+pod, "kubectl", "apply", "-f", "-"); err != nil {
		return err
	}
	_, tag, _ := strings.Cut(filepath.Base(c.imported), ":")
	values := func(prefix string) string {
		return fmt.Sprintf("image: {tag: %q}\netcd: {endpoints: ['https://etcd.%s.svc:2379'], secret: etcd, prefix: %s}\n", tag, outside, prefix)
	}
	first, err := c.install(ctx, "one", outside, values("/studio"))
	if err != nil {
		return err
	}
	second := &release{c, "other", outside}
	if err := second.helm(ctx, "install", values("/studio"), "--wait=hookOnly"); err != nil {
		return err
	}
	if err := c.until(ctx, "the second release is refused", func(ctx context.Context) (bool, string) {
		said, err := second.kubectl(ctx, "logs", "other-coordinator-0")
		return err == nil && strings.Contains(said, "choose another coordinator.etcd.prefix"), fmt.Sprint(said, err)
	}); err != nil {
		return err
	}
	if err := second.helm(ctx, "upgrade", values("/other")); err != nil {
		return err
	}
	return errors.Join(second.uninstall(ctx), first.remove(ctx))
}

// certificate is a secret with a certificate for a host, which is its own authority.
func certificate(host string) (string, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return "", err
	}
	t := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: host}, DNSNames: []string{host},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)
	if err != nil {
		return "", err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return "", err
	}
	cert := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	return fmt.Sprintf("apiVersion: v1\nkind: Secret\nmetadata: {name: etcd, namespace: %s}\nstringData: {ca.crt: %q, tls.crt: %q, tls.key: %q}\n---\n",
		outside, cert, cert, string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}))), nil
}
