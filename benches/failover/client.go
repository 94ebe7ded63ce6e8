// Runs go-redis. It prints `ok` or the error for each write or message: client write|subscribe HOST:PORT...
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	if os.Args[1] == "--version" {
		fmt.Println(redis.Version())
		return
	}
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:    "mymaster",
		SentinelAddrs: os.Args[2:],
		ReadTimeout:   time.Second,
		// A dial includes the question to the Sentinel, with its retries. If the dial times out first, the client
		// keeps a Sentinel that hangs.
		DialTimeout: 2 * time.Second,
		MaxRetries:  -1,
	})
	if os.Args[1] == "write" {
		write(client)
	}
	for {
		fmt.Printf("%q\n", listen(context.Background(), client))
		time.Sleep(100 * time.Millisecond)
	}
}

// listen returns when the node doesn't answer a ping. The pings of Channel wait for no answer.
func listen(ctx context.Context, client *redis.Client) error {
	pubsub := client.Subscribe(ctx, "news")
	defer pubsub.Close()
	for {
		received, err := pubsub.ReceiveTimeout(ctx, time.Second)
		if os.IsTimeout(err) && pubsub.Ping(ctx) == nil {
			received, err = pubsub.ReceiveTimeout(ctx, time.Second)
		}
		if err != nil {
			return err
		}
		if _, ok := received.(*redis.Message); ok {
			fmt.Println("ok")
		}
	}
}

func write(client *redis.Client) {
	for {
		if err := client.Set(context.Background(), "go-redis", "x", 0).Err(); err != nil {
			fmt.Printf("%q\n", err)
		} else {
			fmt.Println("ok")
		}
		time.Sleep(20 * time.Millisecond)
	}
}
