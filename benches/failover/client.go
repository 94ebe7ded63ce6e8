// Writes with go-redis, and prints `ok` or the error for each write: write HOST:PORT...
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
		SentinelAddrs: os.Args[1:],
		ReadTimeout:   time.Second,
		// A dial includes the question to the Sentinel, with its retries. If the dial times out first, the client
		// keeps a Sentinel that hangs.
		DialTimeout: 2 * time.Second,
		MaxRetries:  -1,
	})
	for {
		if err := client.Set(context.Background(), "go-redis", "x", 0).Err(); err != nil {
			fmt.Printf("%q\n", err)
		} else {
			fmt.Println("ok")
		}
		time.Sleep(20 * time.Millisecond)
	}
}
