module outside/speed

go 1.19
