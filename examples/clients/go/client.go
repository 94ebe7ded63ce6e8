// Calls thrifty with plain gRPC. Every node accepts every request.
//
//	client [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY
//	client [HOST:PORT] transfer FROM TO AMOUNT | watch PREFIX
//
// Exit codes: 0 ok, 1 no such key, 2 wrong usage, 3 nothing done, 4 condition not met, 5 outcome unknown.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "thrifty/store/v1"
)

const (
	connectTimeout = 2 * time.Second
	requestTimeout = 5 * time.Second  // the server gets this deadline, too, and answers in time
	watchTimeout   = 15 * time.Second // a node sends a message at least every five seconds
	watchPause     = time.Second      // before a broken watch continues
)

const (
	notFound        = 1
	wrongUsage      = 2
	nothingDone     = 3
	conditionNotMet = 4
	outcomeUnknown  = 5
)

const usage = "usage: [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY" +
	" | transfer FROM TO AMOUNT | watch PREFIX"

func main() {
	address, args := "127.0.0.1:9900", os.Args[1:]
	if len(args) > 0 && strings.Contains(args[0], ":") {
		address, args = args[0], args[1:]
	}
	is := func(command string, count int) bool { return len(args) == count+1 && args[0] == command }
	switch {
	case is("put", 2):
		put(connect(address), args[1], args[2], nil)
	case is("put", 4) && args[1] == "--ttl-ms":
		ttl := number(args[2])
		put(connect(address), args[3], args[4], &ttl)
	case is("get", 1):
		os.Stdout.Write(get(connect(address), args[1]).Value)
	case is("del", 1):
		del(connect(address), args[1])
	case is("transfer", 3):
		transfer(connect(address), args[1], args[2], int64(number(args[3])))
	case is("watch", 1):
		watch(connect(address), args[1])
	default:
		fail(wrongUsage, usage)
	}
}

// connect waits for the connection, so that a failure here means that nothing was done.
func connect(address string) pb.StoreServiceClient {
	ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
	defer cancel()
	connection, err := grpc.DialContext(ctx, address, grpc.WithInsecure(), grpc.WithBlock(), grpc.WithNoProxy())
	if err != nil {
		fail(nothingDone, "no node answers at %s: nothing was done", address)
	}
	return pb.NewStoreServiceClient(connection)
}

func put(store pb.StoreServiceClient, key, value string, ttlMs *uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	_, err := store.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value), TtlMs: ttlMs})
	check(err, outcomeUnknown)
}

func get(store pb.StoreServiceClient, key string) *pb.GetResponse {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	response, err := store.Get(ctx, &pb.GetRequest{Key: []byte(key)})
	check(err, nothingDone)
	return response
}

func del(store pb.StoreServiceClient, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	_, err := store.Delete(ctx, &pb.DeleteRequest{Key: []byte(key)})
	check(err, outcomeUnknown)
}

// transfer moves an amount between two numbers in one transaction, and prints both. Its condition keeps the first
// number from falling below 0. If another client has changed that meanwhile, nothing is done: run it again.
func transfer(store pb.StoreServiceClient, from, to string, amount int64) {
	read := get(store, from)
	if balance, err := strconv.ParseInt(string(read.Value), 10, 64); err != nil || balance < amount {
		fail(conditionNotMet, "%s is not a number of at least %d: nothing was done", from, amount)
	}
	add := func(key string, by int64) *pb.TransactOperation {
		increment := &pb.IncrementRequest{Key: []byte(key), By: by}
		return &pb.TransactOperation{Operation: &pb.TransactOperation_Increment{Increment: increment}}
	}
	unchanged := &pb.KeyCondition{Key: []byte(from), Condition: &pb.KeyCondition_Version{Version: read.Version}}

	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	response, err := store.Transact(ctx, &pb.TransactRequest{
		Conditions: []*pb.KeyCondition{unchanged},
		Operations: []*pb.TransactOperation{add(from, -amount), add(to, amount)},
	})
	check(err, outcomeUnknown)
	fmt.Println(response.Results[0].GetIncrement().Value, response.Results[1].GetIncrement().Value)
}

// watch prints the values of the keys with a prefix, and then each change. If the call breaks, the next one continues
// at the last marker.
func watch(store pb.StoreServiceClient, prefix string) {
	request := &pb.WatchRequest{Scope: &pb.WatchRequest_Prefix{Prefix: []byte(prefix)}}
	for {
		err := follow(store, request)
		if code := status.Code(err); code != codes.Unavailable && code != codes.Canceled {
			check(err, nothingDone)
		}
		fmt.Fprintf(os.Stderr, "client: the watch is interrupted, and will continue: %v\n", err)
		time.Sleep(watchPause)
	}
}

// follow runs one call of a watch until it fails or falls silent, and keeps the request's marker up to date.
func follow(store pb.StoreServiceClient, request *pb.WatchRequest) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	silence := time.AfterFunc(watchTimeout, cancel)
	defer silence.Stop()
	stream, err := store.Watch(ctx, request)
	if err != nil {
		return err
	}
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		silence.Reset(watchTimeout)
		if response.Reset_ {
			fmt.Println("reset") // Keys that don't follow until "synced" are gone.
		}
		for _, change := range response.Changes {
			if change.Deleted {
				fmt.Printf("del %q\n", change.Key)
			} else {
				fmt.Printf("put %q %q\n", change.Key, change.Value)
			}
		}
		if response.Synced {
			fmt.Println("synced")
		}
		request.Marker = response.Marker
	}
}

// check ends the program if a call has failed. If the error doesn't say what has happened, it exits with `unclear`.
func check(err error, unclear int) {
	if err == nil {
		return
	}
	failure := status.Convert(err)
	advice := map[int]string{
		nothingDone:    " (try again later)",
		outcomeUnknown: " (it may or may not have happened, and may still happen)",
	}
	code := exitCode(failure, unclear)
	fail(code, "%s: %s%s", failure.Code(), failure.Message(), advice[code])
}

func exitCode(failure *status.Status, unclear int) int {
	for _, detail := range failure.Details() {
		switch detail := detail.(type) {
		// Unavailable has a RetryInfo if the server sent it, and none if the connection broke.
		case *errdetails.RetryInfo:
			return nothingDone
		case *errdetails.ErrorInfo:
			if detail.Reason == "CONDITION_NOT_MET" {
				return conditionNotMet
			}
		}
	}
	switch failure.Code() {
	case codes.NotFound:
		return notFound
	case codes.ResourceExhausted:
		return nothingDone
	// Unimplemented comes from a node of the location service, which stores nothing.
	case codes.InvalidArgument, codes.OutOfRange, codes.FailedPrecondition, codes.PermissionDenied, codes.Unimplemented:
		return wrongUsage
	}
	return unclear
}

func number(text string) uint64 {
	parsed, err := strconv.ParseUint(text, 10, 63)
	if err != nil {
		fail(wrongUsage, "%q is not a whole number of 0 or more", text)
	}
	return parsed
}

func fail(code int, format string, args ...any) {
	fmt.Fprintf(os.Stderr, "client: "+format+"\n", args...)
	os.Exit(code)
}
