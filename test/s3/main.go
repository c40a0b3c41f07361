// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command s3 starts SeaweedFS on loopback, and runs a command that tests against it. See `make test-s3`.
//
// The command gets S3_TEST_ENDPOINT, S3_TEST_BUCKET and the credentials in its environment.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	bucket = "farm"
	// warmUpWrites precede the tests, because one of a new server's first writes takes about as long as the client's timeout.
	warmUpWrites = 8
)

func main() {
	weed := flag.String("weed", "weed", "the SeaweedFS program")
	flag.Parse()
	if err := run(*weed, flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, "s3:", err)
		os.Exit(1)
	}
}

func run(weed string, command []string) error {
	if len(command) == 0 {
		return errors.New("name the command to run")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "s3-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	ports, err := freePorts(ctx, 8)
	if err != nil {
		return err
	}
	endpoint := "http://127.0.0.1:" + ports[6]
	for name, value := range map[string]string{
		"S3_TEST_ENDPOINT": endpoint, "S3_TEST_BUCKET": bucket, "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
		"AWS_ACCESS_KEY_ID": rand.Text(), "AWS_SECRET_ACCESS_KEY": rand.Text(), "AWS_SESSION_TOKEN": "", // SeaweedFS reads them too
	} {
		if err := os.Setenv(name, value); err != nil {
			return err
		}
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	server := exec.CommandContext(ctx, weed, "server", "-dir="+dir, "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
		"-master.port="+ports[0], "-master.port.grpc="+ports[1], "-master.volumeSizeLimitMB=128", "-master.electionTimeout=1s",
		"-volume.port="+ports[2], "-volume.port.grpc="+ports[3], "-volume.max=32", "-volume.minFreeSpace=200MiB",
		"-filer", "-filer.port="+ports[4], "-filer.port.grpc="+ports[5], "-filer.localSocket="+filepath.Join(dir, "filer.sock"),
		"-s3", "-s3.port="+ports[6], "-s3.port.grpc="+ports[7], "-s3.port.iceberg=0", "-s3.localSocket="+filepath.Join(dir, "s3.sock"))
	server.Dir, server.Stdout, server.Stderr = dir, log, log
	if err := server.Start(); err != nil {
		return err
	}
	defer func() { _ = errors.Join(server.Process.Kill(), server.Wait()) }() //nolint:errcheck // it reports the signal
	if err := createBucket(ctx, "http://127.0.0.1:"+ports[4], endpoint); err != nil {
		text, readErr := os.ReadFile(log.Name())
		return errors.Join(fmt.Errorf("the S3 server did not start: %w\n%s", err, text), readErr)
	}
	tests := exec.CommandContext(ctx, command[0], command[1:]...)
	tests.Stdout, tests.Stderr = os.Stdout, os.Stderr
	return tests.Run()
}

// freePorts returns n different free ports on loopback.
func freePorts(ctx context.Context, n int) (ports []string, err error) {
	for range n {
		address, err := cluster.FreeAddress(ctx)
		if err != nil {
			return nil, err
		}
		_, port, err := net.SplitHostPort(address)
		if err != nil {
			return nil, err
		}
		ports = append(ports, port)
	}
	return ports, nil
}

// createBucket creates the bucket as a folder of SeaweedFS's filer, and waits until it stores a blob.
func createBucket(ctx context.Context, filer, endpoint string) error {
	ctx, cancel := context.WithTimeout(ctx, 90*time.Second)
	defer cancel()
	store, err := blobstore.OpenS3(blobstore.S3Config{Endpoint: endpoint, Bucket: bucket})
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, filer+"/buckets/"+bucket+"/", nil)
	if err != nil {
		return err
	}
	for successes := 0; ; {
		response, err := http.DefaultClient.Do(request)
		if err == nil {
			err = errors.Join(response.Body.Close(), blobstore.PutBytes(ctx, store, "ready", []byte("ready")), store.Delete(ctx, "ready"))
		}
		if err == nil {
			successes++
		}
		if successes == warmUpWrites || !backoff.Sleep(ctx, 250*time.Millisecond) {
			return err
		}
	}
}
